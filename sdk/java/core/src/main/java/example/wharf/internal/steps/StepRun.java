package example.wharf.internal.steps;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.wharf.JobSuspended;
import example.wharf.StepRetry;
import example.wharf.internal.Attempt;
import example.wharf.internal.Attempt.Interruption;
import example.wharf.internal.AttemptFailure;
import example.wharf.internal.Classification;
import example.wharf.internal.Content;
import example.wharf.internal.Protos;
import example.wharf.internal.StepFailure;
import example.wharf.internal.Suspension;
import example.wharf.internal.transport.Limits;
import example.wharf.v1.ContinuePackageRequest;
import example.wharf.v1.Observation;
import example.wharf.v1.StartRollbackRequest;
import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import example.wharf.v1.SuspendPackageRequest;
import example.wharf.v1.Wait;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.function.Consumer;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** The steps of one call of a handler. Only the handler's thread may use it. */
public final class StepRun {
    private static final Logger LOG = LoggerFactory.getLogger("example.wharf.Worker");
    private static final int MAX_LOGGED_NAMES = 10;
    private static final int MAX_UNDOS = 8192;
    private static final int MAX_NAME_BYTES = 256;
    private static final int MAX_VALUE_BYTES = 2 << 20;

    /** The function of a step or an undo. Without a policy, it uses the job's attempts. */
    private record Body(Callable<Content> function, StepRetry policy, boolean undo) {}

    private final Attempt attempt;
    private final Consumer<String> check;
    private final Thread owner = Thread.currentThread();
    private final StepHistory history;
    private final Journal journal;
    private final Set<String> used = new HashSet<>();
    /** Of functions, in this run. */
    private final Map<String, CallOutcome> failures = new HashMap<>();
    /** The failures that the handler has got since its last new call. */
    private final List<CallOutcome> caught = new ArrayList<>();

    private final Set<String> readSignals = new TreeSet<>();
    private final Map<String, Body> undos = new LinkedHashMap<>();

    /** The new calls that a rollback has failed, and whether another call had been cancelled before. */
    private final Map<String, Boolean> skipped = new LinkedHashMap<>();

    /** The step whose function is running, or null. */
    private String inside;
    /** A call has failed with a cancellation. */
    private boolean cancelled;
    /** The rollback has replayed all that it can. */
    private boolean replayed;
    /** Why the run ends, whatever the handler does next. Once it is set, every call throws it. */
    private volatile Throwable stop;

    public StepRun(Attempt attempt) {
        this(attempt, name -> {});
    }

    /** The check is that of {@link #checkRecording}. */
    public StepRun(Attempt attempt, Consumer<String> check) {
        this.check = check;
        this.attempt = attempt;
        this.history = new StepHistory(attempt.delivery().getStepsList());
        this.journal = new Journal(attempt, history, undos::containsKey);
    }

    public boolean isRollingBack() {
        return history.rollback != null;
    }

    /** Runs a step, unless its outcome is recorded. The policy can be null. */
    public Value step(String name, StepRetry policy, Callable<Content> function) {
        enter(name);
        if (isInterrupted(name)) {
            noteSkipped(name);
            return interruption(name);
        }
        stopIfCancelled();
        CallOutcome previous = failures.get(name);
        boolean repeats = caught.contains(previous) && !previous.repeated;
        if (repeats && (previous.handled.isEmpty() || policy != null)) {
            return previous.values.get(0);
        }
        Step step = null;
        if (repeats) {
            previous.repeated = true;
        } else {
            step = claim(name, Step.Type.RUN, false);
            proceed();
        }
        CallOutcome outcome = run(name, step, new Body(function, policy, false));
        if (outcome.hasFailed()) {
            failures.put(name, outcome);
        }
        return outcome.values.get(0);
    }

    private CallOutcome run(String name, Step stored, Body body) {
        if (StepHistory.isFinished(stored)) {
            return observe(name, history.joint(List.of(stored)));
        }
        Step step = stored != null ? stored : Step.getDefaultInstance();
        if ((step.getOrder() > 0 && !body.undo())
                || (body.policy() != null && step.getAttempts() >= body.policy().maxAttempts())) {
            CallOutcome outcome = failure(StepErrors.recordOf(step), body);
            outcome.order = step.getOrder();
            return observe(name, outcome);
        }
        if (isRollingBack() && !body.undo()) {
            return interrupt(List.of(name));
        }
        commit(journal::commitWithFirstUndo);
        if (!step.hasDueTime() && (body.undo() || !history.cancelling)) {
            CallOutcome outcome = execute(name, body, step.getAttempts() + 1);
            commit();
            if (outcome != null) {
                return resume(outcome);
            }
        }
        throw suspend(List.of(Wait.newBuilder().setName(name).setResume(true).build()));
    }

    /** Calls a function and queues its record. Returns null if the step waits for another of its own attempts. */
    private CallOutcome execute(String name, Body body, int attempts) {
        stopIfHandlerIsInterrupted(null);
        checkRecording(name);
        Content content;
        inside = name;
        try {
            content = body.function().call();
        } catch (Exception e) {
            rethrowStop();
            stopIfHandlerIsInterrupted(e); // The handler must not compensate for an interruption.
            return failed(StepErrors.store(name, e), e, body, attempts);
        } finally {
            inside = null;
        }
        rethrowStop();
        if (content.data().size() > MAX_VALUE_BYTES) {
            throw misuse(
                    "STEP_LIMIT",
                    "step \"" + name + "\" returned " + content.data().size() + " bytes; the limit is "
                            + MAX_VALUE_BYTES);
        }
        var record = StepRecord.newBuilder()
                .setName(name)
                .setStatus(Step.Status.COMPLETED)
                .setValue(content.data())
                .setContentType(content.contentType());
        CallOutcome outcome = CallOutcome.of(new Value(content, null), record.build());
        journal.number(outcome);
        return outcome;
    }

    private CallOutcome failed(StepRecord.Builder record, Exception original, Body body, int attempts) {
        StepRetry policy = body.policy();
        if (policy != null) {
            record.setAttempts(attempts);
            Classification classification = Classification.of(original);
            if (attempts < policy.maxAttempts() && !classification.permanent()) {
                Duration delay =
                        classification.retryDelay() != null ? classification.retryDelay() : backoff(policy, attempts);
                journal.queue(0, List.of(record.setBackoff(Protos.delay(delay)).build()));
                return null;
            }
        }
        CallOutcome outcome = failure(record.build(), body);
        outcome.values.get(0).failure().addSuppressed(original); // A replay does not have it, so it is not the cause.
        journal.number(outcome);
        return outcome;
    }

    private static Duration backoff(StepRetry policy, int attempts) {
        double doubled = Math.scalb((double) policy.backoff().toMillis(), attempts - 1);
        return Duration.ofMillis(Math.min((long) doubled, policy.maxBackoff().toMillis()));
    }

    /** Returns the outcome of a PENDING record. The step becomes FAILED once that is handled. */
    private static CallOutcome failure(StepRecord record, Body body) {
        StepFailure failure = StepErrors.restore(record);
        if (body.policy() != null) {
            failure.makeFinal();
        }
        CallOutcome outcome = CallOutcome.of(new Value(null, failure), record);
        outcome.handled.add(record.toBuilder().setStatus(Step.Status.FAILED).build());
        return outcome;
    }

    /** Returns a value for each wait once the cluster has finished all of them. Only children can be several. */
    public List<Value> await(Step.Type type, List<Wait> waits) {
        if (waits.isEmpty()) {
            return List.of();
        }
        Wait first = waits.get(0);
        List<String> names = waits.stream().map(Wait::getName).toList();
        enter(first.getName());
        if (isInterrupted(first.getName())) {
            noteSkipped(first.getName());
            return names.stream().map(this::interruption).toList();
        }
        stopIfCancelled();
        List<Wait> pending = new ArrayList<>();
        for (Wait wait : waits) {
            if (!StepHistory.isFinished(claim(wait.getName(), type, false))) {
                pending.add(wait.toBuilder().setGroup(waits.size() > 1 ? 1 : 0).build());
            }
        }
        proceed();
        if (pending.isEmpty()) {
            return observe(
                            first.getName(),
                            history.joint(names.stream().map(history.steps::get).toList()))
                    .values;
        }
        if (isRollingBack()) {
            return interrupt(names).values;
        }
        checkRecording(first.getName());
        CallOutcome arrived =
                type == Step.Type.WAIT ? signal(first) : type == Step.Type.RECEIVE ? message(first) : null;
        if (arrived != null) {
            return arrived.values;
        }
        commit();
        throw suspend(pending);
    }

    private CallOutcome signal(Wait wait) {
        checkName(wait.getSignal());
        CallOutcome outcome = history.readSignal(wait.getName(), wait.getSignal());
        return outcome == null ? null : observe(wait.getName(), outcome);
    }

    /** The handler gets a message only once it is committed. */
    private CallOutcome message(Wait wait) {
        checkName(wait.getMessage());
        CallOutcome outcome = history.cancelling ? null : history.takeMessage(wait.getName(), wait.getMessage());
        if (outcome != null) {
            journal.queueHandled();
            journal.number(outcome);
            commit();
        }
        return outcome;
    }

    /** Hands out an outcome that the cluster has provided. It gets an order if a later run could see another one. */
    private CallOutcome observe(String name, CallOutcome outcome) {
        Step step = history.steps.get(name);
        if (outcome.order == 0 && step == null) {
            journal.readEarly(outcome);
        } else if (outcome.order == 0 && (outcome.hasFailed() || step.getStatus() == Step.Status.PENDING)) {
            journal.number(outcome);
        }
        return resume(outcome);
    }

    private CallOutcome resume(CallOutcome outcome) {
        if (outcome.hasFailed()) {
            caught.add(outcome);
            cancelled |= outcome.isCancelled();
        } else if (outcome.signal != null) {
            readSignals.add(outcome.signal);
        }
        return outcome;
    }

    /** The handler makes a new call, so it has handled the failures that it got. */
    private void proceed() {
        journal.handled.addAll(caught);
        caught.clear();
    }

    /** Suspends with the waits that fit into one request. A later suspension starts the others. */
    private RuntimeException suspend(List<Wait> waits) {
        var request = SuspendPackageRequest.newBuilder()
                .setHeld(Protos.held(attempt.delivery()))
                .setWakeOnAny(true);
        long bytes = 0;
        for (Wait wait : waits) {
            bytes += wait.getSerializedSize();
            if (request.getWaitsCount() == 0
                    || (request.getWaitsCount() < Limits.ITEMS && bytes <= Limits.MESSAGE_BYTES / 2)) {
                request.addWaits(wait);
            }
        }
        return halt(new Suspension(request.build()));
    }

    /** Ends the run, and delivers the job again later. The caller throws the result. */
    public RuntimeException snooze(Duration delay) {
        return leave(Suspension.snooze(attempt.delivery(), delay));
    }

    /** Ends the run, and starts the job again with a new payload. The caller throws the result. */
    public RuntimeException continueAs(Content payload) {
        enter("continueAs");
        if (!isRollingBack()) {
            checkRecording("continueAs");
        }
        var request = ContinuePackageRequest.newBuilder()
                .setHeld(Protos.held(attempt.delivery()))
                .setPayload(payload.data())
                .setContentType(payload.contentType())
                .addAllReadSignals(readSignals);
        return leave(new Suspension(request.build()));
    }

    private RuntimeException leave(Suspension suspension) {
        rethrowStop();
        if (isRollingBack() && inside == null) {
            throw suspension; // It ends only the replay that collects the undos.
        }
        commit();
        return halt(suspension);
    }

    /** Registers a step that runs only in a rollback. The policy can be null. */
    public void undo(String name, StepRetry policy, Callable<Content> function) {
        enter(name);
        Step step = claim(name, Step.Type.RUN, true);
        if (step == null && ++history.undoCount > MAX_UNDOS) {
            throw tooManyUndos(name);
        }
        undos.put(name, new Body(function, policy, true));
        history.hasUndo = true;
        journal.queueUnrecorded();
        if (step == null) {
            journal.queue(
                    0,
                    List.of(StepHistory.observation(
                            name, Observation.newBuilder().setUndo(true))));
        }
    }

    /** In a rollback, it ends only the replay, so that the earlier undos run. */
    private RuntimeException tooManyUndos(String name) {
        String problem = "undo \"" + name + "\" exceeds the limit of " + MAX_UNDOS + " undos";
        if (!isRollingBack()) {
            return misuse("STEP_LIMIT", problem + "; undo several effects with one");
        }
        LOG.warn("{}, so the rollback skips it", problem);
        return new AttemptFailure("STEP_LIMIT", true, problem);
    }

    /** Replays the handler to collect the undos, because only their names are stored, and runs them newest first. */
    public void rollBack(Callable<?> handler) throws Exception {
        Throwable ending = null;
        try {
            handler.call();
        } catch (Exception | JobSuspended e) {
            ending = e;
        }
        rethrowStop();
        stopIfHandlerIsInterrupted(null); // That may have ended the replay early.
        for (Step step : attempt.delivery().getStepsList()) {
            if (step.getUndo() && step.getStatus() != Step.Status.COMPLETED && !undos.containsKey(step.getName())) {
                // An exception that no cancellation has caused may be temporary, so the undo need not be gone.
                if (ending instanceof Exception early
                        && !cancelled
                        && !Classification.of(early).rollBack()) {
                    throw early;
                }
                throw missingUndo(step.getName(), ending);
            }
        }
        List<String> names = new ArrayList<>(undos.keySet());
        Collections.reverse(names);
        for (String name : names) {
            StepFailure failure = run(name, history.steps.get(name), undos.get(name))
                    .values
                    .get(0)
                    .failure();
            if (failure != null) {
                throw halt(failure);
            }
        }
        logSkipped();
    }

    private RuntimeException missingUndo(String name, Throwable ending) {
        String advice = skipped.keySet().stream()
                .findFirst()
                .map(added -> "step \"" + added
                        + "\" has no record, so remove it if a deploy has added it, or else restore the undo")
                .orElse("restore it, or remove a step that was added before it");
        return misuse(
                "UNDO_MISSING",
                "the handler no longer registers the undo \"" + name + "\"; " + advice + ", and retry the job."
                        + (ending == null ? "" : " Its replay threw " + ending));
    }

    private void noteSkipped(String name) {
        if (!history.steps.containsKey(name)) {
            skipped.putIfAbsent(name, cancelled);
        }
    }

    /** Leaves out the call that the rollback has interrupted. Those after it are in catch or finally blocks. */
    private void logSkipped() {
        List<String> names = skipped.keySet().stream().filter(skipped::get).toList();
        if (!names.isEmpty()) {
            LOG.warn(
                    "the rollback of job {}/{} skipped {} steps: {}; to clean up in a rollback, use JobContext.undo",
                    attempt.delivery().getPackage().getQueue(),
                    attempt.delivery().getPackage().getId(),
                    names.size(),
                    names.subList(0, Math.min(names.size(), MAX_LOGGED_NAMES)));
        }
    }

    /** Fails a call that a rollback cannot replay. Of several children, those that have finished keep their values. */
    private CallOutcome interrupt(List<String> names) {
        replayed = true;
        noteSkipped(names.get(0));
        CallOutcome outcome = new CallOutcome();
        for (String name : names) {
            Step step = history.steps.get(name);
            outcome.values.add(
                    StepHistory.isFinished(step)
                            ? history.joint(List.of(step)).values.get(0)
                            : interruption(name));
        }
        return resume(outcome);
    }

    /** Returns whether a rollback fails a call at once. That includes a loop that repeats a cancelled call. */
    private boolean isInterrupted(String name) {
        return replayed || (isRollingBack() && cancelled && used.contains(name));
    }

    private Value interruption(String name) {
        return new Value(null, StepErrors.cancelled(name, history.cancellationReason()));
    }

    private boolean cancellationRollsBack() {
        return cancelled && history.hasUndo && !isRollingBack();
    }

    /** Ends the run before its next step or wait, if undos clean up after the cancellation instead. */
    private void stopIfCancelled() {
        if (cancellationRollsBack()) {
            throw halt(startRollback(""));
        }
    }

    private Suspension startRollback(String cause) {
        return new Suspension(StartRollbackRequest.newBuilder()
                .setHeld(Protos.held(attempt.delivery()))
                .setCause(Protos.truncate(cause, StepErrors.MAX_ERROR_BYTES))
                .build());
    }

    /**
     * Takes what the handler has thrown, or null, and commits what a rollback will need. Returns the throwable that decides
     * the outcome, or null for a completion.
     */
    public Throwable close(Throwable thrown) {
        Throwable error = stop != null ? stop : thrown;
        stop = new IllegalStateException("the handler of this job has returned");
        if (isRollingBack()) {
            return error;
        }
        // If the worker has interrupted the handler, the request for a rollback may only be a result of that.
        boolean asked = error != null
                && Classification.of(error).rollBack()
                && (attempt.interruption() == null || attempt.interruption() == Interruption.TIMEOUT);
        boolean continues =
                error instanceof Suspension suspension && suspension.request() instanceof ContinuePackageRequest;
        try {
            boolean discardsUndos = history.hasUndo && (error == null || continues);
            if (asked || cancellationRollsBack() || (discardsUndos && history.cancelling)) {
                proceed();
                journal.queueUnrecorded();
                journal.flush();
                return startRollback(asked ? Classification.messageOf(error) : "");
            }
            if (error != null && !continues && journal.hasQueuedUndo()) {
                journal.flush();
            } else if (discardsUndos && journal.hasQueuedSignal()) {
                // The cluster rolls a cancelled job back instead, in a replay that takes only the recorded signals.
                journal.flush();
            }
            return error;
        } catch (AttemptFailure | Suspension e) {
            return e;
        }
    }

    /** Checks that the handler may make a call here. */
    public void enter(String name) {
        rethrowStop();
        if (!Thread.currentThread().equals(owner)) {
            throw misuse(
                    "STEP_INVALID",
                    "\"" + name
                            + "\" was called from another thread; the Java SDK runs steps only in the handler's thread");
        }
        checkNotNested(name);
    }

    /** Runs the worker's check before a call that records progress. Its exception fails the attempt, even if the handler catches it. */
    public void checkRecording(String name) {
        try {
            check.accept(name);
        } catch (RuntimeException e) {
            throw halt(new AttemptFailure("STEP_INVALID", false, Classification.messageOf(e)));
        }
    }

    public void checkNotNested(String name) {
        if (inside != null) {
            throw misuse(
                    "STEP_NESTED",
                    "\"" + name + "\" was called inside step \"" + inside + "\", where a later run would skip it");
        }
    }

    /** Takes a name for this run, and returns its step if that is recorded. */
    private Step claim(String name, Step.Type type, boolean undo) {
        checkName(name);
        Step step = history.steps.get(name);
        if (!used.add(name)) {
            throw misuse("STEP_REPEATED", "the step name \"" + name + "\" is used twice; in a loop, add a number");
        } else if (step != null && step.getType() != type) {
            throw misuse(
                    "STEP_CONFLICT",
                    "step \"" + name + "\" was recorded as " + step.getType() + ", not " + type + "; rename it");
        } else if (step != null && step.getUndo() != undo) {
            throw misuse(
                    "STEP_CONFLICT",
                    "the name \"" + name + "\" belongs to both a step and an undo; rename the new one");
        } else if (type == Step.Type.CALL
                && StepHistory.isFinished(step)
                && step.getErrorCode().equals("STEP_LIMIT")) {
            throw misuse("STEP_LIMIT", "step \"" + name + "\": " + step.getError());
        }
        return step;
    }

    private void checkName(String name) {
        boolean valid = name != null
                && !name.isEmpty()
                && name.getBytes(UTF_8).length <= MAX_NAME_BYTES
                && name.codePoints()
                        .noneMatch(c -> c < ' ' || c == 0x7f || Character.getType(c) == Character.SURROGATE);
        if (!valid) {
            throw misuse(
                    "STEP_INVALID",
                    "invalid name \"" + name + "\": use 1 to " + MAX_NAME_BYTES
                            + " bytes of UTF-8 without control characters");
        }
    }

    private void commit() {
        commit(journal::commit);
    }

    private void commit(Runnable write) {
        try {
            write.run();
        } catch (AttemptFailure | Suspension e) {
            throw halt(e);
        }
    }

    private void stopIfHandlerIsInterrupted(Exception cause) {
        if (attempt.interruption() != null) {
            throw halt(new CancellationException("the handler was interrupted: " + attempt.interruption())
                    .initCause(cause));
        }
    }

    /** Fails the job even if the handler catches the exception, or takes it for a failure of its step. */
    public RuntimeException misuse(String code, String message) {
        return halt(new AttemptFailure(code, true, message));
    }

    /** Throws the first reason to end the run. The return type only lets callers write {@code throw}. */
    private RuntimeException halt(Throwable reason) {
        stop = stop != null ? stop : reason;
        rethrowStop();
        throw new AssertionError(reason);
    }

    /** Throws if the run has been ended, even though the handler has caught that. */
    public void rethrowStop() {
        if (stop instanceof Error error) {
            throw error;
        } else if (stop != null) {
            throw (RuntimeException) stop;
        }
    }
}
