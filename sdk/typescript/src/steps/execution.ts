/** One run of a handler that uses steps: admits its calls, unwinds it, and decides how its delivery ends. */

import { nextTurn } from "../clock";
import { clientError, isLeaseEnded, leaseLostError, PermanentError, RollBack, type WharfError } from "../errors";
import * as proto from "../generated/proto";
import { MAX_BATCH_ITEMS, MAX_FAILURE_BYTES, MAX_PAYLOAD_BYTES, MAX_UNDOS } from "../limits";
import type { NewPackage } from "../package";
import { rejection, type Settlement, type Suspension } from "../session/protocol";
import { encode } from "../wire/fields";
import { describe, thrown } from "../worker/settlement";
import { Branch } from "./branches";
import { Call, type Plan } from "./call";
import { Abandoned, Cancelled, Suspended } from "./errors";
import { hasLost } from "./flow";
import { History } from "./history";
import { Journal, type JournalOwner } from "./journal";
import { enclosingStep } from "./nesting";
import { Rollback, type Undo } from "./rollback";
import { Scheduler } from "./scheduler";
import { ignoreIfUnhandled } from "./unhandled";

const CAPACITY_SNOOZE_MS = 60_000;
/** A handler that makes this many calls after it was stopped is in a loop that catches everything. */
const MAX_REFUSALS = 100;
const HANDLER_ENDED = clientError("steps cannot continue after the handler has returned", "FAILED_PRECONDITION");

/** What the steps need from their attempt. */
export interface StepsOwner extends JournalOwner {
  readonly delivery: { queue: string; group: string };
  readonly hasChildren: boolean;
  isCancelled(): boolean;
  warn(message: string): void;
  /** Whether the task's options allow another attempt after this error. */
  mayRetry(error: unknown, isStep: boolean): boolean;
  abort(reason: Error): void;
  encodeChild(child: NewPackage): Uint8Array;
  /** Takes `error` as the exception of the attempt, in place of the handler's. */
  failWith(error: unknown): Settlement;
  /** Continues as if the handler had thrown `error`. */
  abandonHandler(error: Error): void;
}

export class Execution {
  protected readonly history: History;
  protected readonly scheduler: Scheduler;
  readonly #journal: Journal;
  /** Set if this delivery runs the undos. */
  readonly #rollback: Rollback | undefined;
  /** Once set, every call throws this. */
  #stop: Error | undefined;
  #suspension: Suspension | undefined;
  /** The errors that take precedence over the suspension. A wait may depend on a step that has failed. */
  #escaping: unknown[] = [];
  /** An outcome that the handler cannot change. */
  #verdict: Settlement | undefined;
  #aborted = false;
  #writeFailed = false;
  /** The handler has left branches behind, by throwing or by a race. */
  #hasLosers = false;
  /** A function's failure has escaped the handler, whose other branches continue. */
  #failing = false;
  #refusals = 0;
  /** Those that are stored, and those that this run has added. */
  #undoCount: number;

  constructor(
    recorded: readonly proto.Step[],
    protected readonly owner: StepsOwner,
  ) {
    this.history = new History(recorded);
    this.#undoCount = recorded.filter(({ undo }) => undo).length;
    this.#journal = new Journal(owner, this.history);
    this.scheduler = new Scheduler(this.history, this.#journal, {
      checkLease: () => owner.isCancelled(),
      intercept: () => this.#rollback?.interrupt() ?? false,
      suspend: (calls) => this.#suspendFor(calls),
      refused: (what, error) => this.#refused(what, error),
      failedLate: ({ name, branch }) => {
        if ((this.#isForgotten || this.#suspension?.continuation) && !branch?.abandoned)
          owner.warn(`step \`${name}\` failed, and the handler did not wait for it`);
      },
    });
    this.#rollback = this.history.rollback && new Rollback(this.history, this.#journal, this.scheduler);
  }

  get suspended(): boolean {
    return this.#stop instanceof Suspended && !this.#verdict && !this.#aborted;
  }

  /** True if a suspension or a rollback takes precedence over this exception. */
  overrides(exception: unknown): boolean {
    return this.isCollecting || (this.suspended && !this.#escaping.includes(exception));
  }

  /** Follows the handler's promises from here on. */
  follow(): void {
    this.scheduler.follow();
  }

  abort(reason: Error): void {
    this.#aborted = true;
    this.#stop = undefined;
    this.scheduler.abort(this.#halt(reason));
    void nextTurn().then(() => this.scheduler.flow.stop()); // the handler may never end
  }

  /** Starts no more functions, and releases the package once the results of the running ones are recorded. */
  interrupt(reason: Error): void {
    this.#verdict ??= { kind: "release" };
    this.#halt(reason);
  }

  /** The handler has ended with `own`. Waits for the running steps, and returns the outcome of the delivery. */
  async close(own: Settlement, exception: unknown): Promise<Settlement> {
    if (this.#rollback) return this.#rollBack(this.#rollback, exception);
    const { scheduler } = this;
    // A `catch` block may have wrapped the error that unwinds the handler, such as `Suspended`.
    const givesUp = exception instanceof RollBack && !this.#stop;
    const hasBranches = own.kind === "fail" && !this.#stop && scheduler.blocked.size > 0;
    if (hasBranches && !givesUp && !this.#isCancelledWithUndo) await this.#finishBranches(exception);
    const completesCancelled = own.kind === "done" && !this.#stop && this.#journal.cancelling;
    if (givesUp || this.#isCancelledWithUndo || (completesCancelled && this.#journal.mayRollBack)) {
      return this.#startRollback(givesUp ? exception : undefined);
    }
    if (own.kind === "fail" && this.#escaping.includes(exception)) this.#suspension = undefined;
    if (this.#suspension?.continuation && this.owner.hasChildren) {
      this.misuse("continueAs cannot be combined with addChild; submit the child in a step, or use call");
    }
    this.#hasLosers = own.kind === "fail" || [...scheduler.blocked].some(({ promise }) => hasLost(promise));
    scheduler.stop((this.#stop ??= HANDLER_ENDED));
    const succeeds =
      (own.kind === "done" || !!this.#suspension) && !this.#verdict && !this.#aborted && !this.#writeFailed;
    if (succeeds && (this.#suspension?.snooze !== undefined || this.#journal.mustPrecedeEnd)) await scheduler.commit();
    if (!scheduler.drained) await scheduler.drain(succeeds);
    const endsRun = succeeds && (!this.#suspension || this.#suspension.continuation);
    if (this.#journal.hasDeferred && !endsRun && !this.#writeFailed) await this.#commitUndos();
    if (scheduler.flow.active) await this.#reportRejections();
    this.scheduler.flow.stop();
    return this.#verdict ?? this.#suspension ?? this.#ownSettlement(own, exception);
  }

  /** A replay skips the function of a finished step, and would skip `what` with it. */
  checkNotNested(what: string): void {
    const outer = enclosingStep(this);
    if (outer === undefined) return;
    throw this.misuse(`${what} is inside step \`${outer}\`; move it out of that function`, "STEP_NESTED");
  }

  /** True if the caller's branch has got a result after it had lost. The function of a step or an undo never has. */
  get isLate(): boolean {
    return !!Branch.current(this)?.late && enclosingStep(this) === undefined;
  }

  /** True while the handler is replayed to collect its undos. */
  protected get isCollecting(): boolean {
    return this.#rollback?.collected === false;
  }

  protected register(undo: Undo): void {
    this.store(undo.name);
    this.#rollback?.register(undo);
  }

  /** Records the name of an undo, unless it is stored. */
  protected store(name: string): void {
    this.#journal.mayRollBack = true;
    if (!this.history.steps.get(name)?.undo) {
      if (++this.#undoCount > MAX_UNDOS) throw this.#tooManyUndos(name);
      this.#journal.defer([{ name, observation: { undo: true } }]);
    }
  }

  /** Blocks the calling branch. `plan` returns a promise if there is nothing to wait for. */
  protected block(
    name: string,
    type: proto.StepType,
    plan: () => Plan | Promise<unknown>,
    repeats = false,
  ): Promise<unknown> {
    const { scheduler } = this;
    const branch = Branch.current(this);
    if (branch?.abandoned) return ++branch.refusals <= MAX_REFUSALS ? rejected(abandoned()) : new Promise(() => {});
    if (this.#stop) return this.#refuse(this.#stop);
    if (this.#rollback && !this.#rollback.admit()) {
      this.owner.abandonHandler(new Error("the handler keeps making calls after `Cancelled`"));
      return new Promise(() => {});
    }
    try {
      if (this.isLate) {
        // It takes no name and has no outcome, so it blocks until the branch is abandoned.
        const refused = new Call(name, type, branch, {});
        scheduler.block(refused);
        return refused.promise;
      }
      if (this.#rollback) this.checkNotNested(`step \`${name}\``);
      else if (this.#isCancelledWithUndo) throw this.suspend({}); // `close` starts the rollback
      const planned = this.#rollback ? this.#rollback.replay(name, plan) : plan();
      if (planned instanceof Promise) return planned;
      if (!repeats && !branch?.lost) scheduler.failures.handle();
      if (this.#failing && (repeats || scheduler.failures.hasHandled)) throw this.#halt(HANDLER_ENDED);
      const isSequential = scheduler.blocked.size === 0 && type !== "WAIT" && (planned.run ?? planned.outcome);
      if (!isSequential || scheduler.flow.active) scheduler.follow();
      const call = new Call(name, type, branch, planned);
      scheduler.block(call);
      return call.promise;
    } catch (error) {
      return rejected(error as Error);
    }
  }

  protected checkRunning(): void {
    if (Branch.current(this)?.abandoned) throw abandoned();
    if (this.#stop) throw this.#halt(this.#stop);
  }

  /** True if a function's error is not a failure of its step. After an interruption, that may have caused any error. */
  protected isStop(error: unknown): boolean {
    return this.#stop !== undefined && (error === this.#stop || this.#verdict?.kind === "release");
  }

  /** Returns the error that unwinds the handler. */
  protected suspend(fields: Partial<Suspension>): Error {
    this.#suspension = { kind: "suspend", snooze: undefined, waits: [], ...fields };
    return this.#halt(new Suspended());
  }

  /** Fails the package even if the handler catches the error, because it would take that for a failure of its step. */
  protected misuse(message: string, code = "STEP_INVALID"): Error {
    const error = new PermanentError(message, { code });
    this.#verdict ??= thrown(error);
    return this.#halt(error);
  }

  /** True if a branch that is still running lacks an `await`. */
  get #isForgotten(): boolean {
    return this.#stop === HANDLER_ENDED && !this.#hasLosers;
  }

  get #isCancelledWithUndo(): boolean {
    const continuesCancelled = this.#journal.cancelling && this.#suspension?.continuation !== undefined;
    return (this.scheduler.wasCancelled || continuesCancelled) && this.#journal.mayRollBack;
  }

  /** In a rollback, the limit only ends the replay, so that the earlier undos run. */
  #tooManyUndos(name: string): Error {
    const problem = `undo \`${name}\` exceeds the limit of ${MAX_UNDOS} undos`;
    if (!this.isCollecting) return this.misuse(`${problem}; undo several effects with one`, "STEP_LIMIT");
    this.owner.warn(`${problem}, so the rollback skips it`);
    const error = new PermanentError(problem, { code: "STEP_LIMIT" });
    ignoreIfUnhandled(error);
    return error;
  }

  /** Without `request`, the cause is the cancellation. */
  async #startRollback(request: RollBack | undefined): Promise<Settlement> {
    const { scheduler } = this;
    if (request) this.owner.warn(`rolling back: ${describe(request)}`);
    this.#hasLosers = this.#journal.mayRollBack = true;
    scheduler.stop((this.#stop ??= HANDLER_ENDED));
    await scheduler.drain(false);
    scheduler.failures.handleAll();
    if (!this.#writeFailed) await scheduler.commit();
    this.scheduler.flow.stop();
    const rollback = { cause: request?.message.slice(0, MAX_FAILURE_BYTES).toWellFormed() ?? "" };
    const snooze = this.#writeFailed ? this.#suspension : undefined;
    return this.#verdict ?? snooze ?? { kind: "suspend", snooze: undefined, waits: [], rollback };
  }

  async #rollBack(rollback: Rollback, exception: unknown): Promise<Settlement> {
    let own: Settlement = { kind: "done", result: { data: "", contentType: "" }, children: undefined };
    try {
      await rollback.collect(exception);
      if (this.#journal.hasDeferred) await this.#commitUndos();
      const backoff = await rollback.run({
        mayRun: () => !this.owner.isCancelled() && !this.#stop,
        write: (record) => this.#journal.write(record).catch((error: WharfError) => this.#refused("an undo", error)),
        warn: (message) => this.owner.warn(message),
      });
      if (backoff && !this.#stop) this.suspend({ waits: [backoff] });
    } catch (error) {
      if (!this.#stop) own = this.#ownSettlement(this.owner.failWith(error), error);
    }
    if (this.#verdict) this.owner.failWith(this.#stop);
    this.#hasLosers = true;
    this.scheduler.stop((this.#stop ??= HANDLER_ENDED));
    this.scheduler.flow.stop();
    return this.#verdict ?? this.#suspension ?? own;
  }

  /** Also commits what the handler has seen, because the undos may depend on that. It handles no failure. */
  #commitUndos(): Promise<void> {
    return this.#journal.flush().catch((error: WharfError) => this.#refused("the undos", error));
  }

  /**
   * One step's failure does not interrupt the other branches. They run until they block, or until one reacts to a
   * failure, which is left to the next attempt.
   */
  async #finishBranches(exception: unknown): Promise<void> {
    if (exception instanceof Cancelled) return this.#finishCleanUp();
    const { failures } = this.scheduler;
    if (failures.hasHandled || !failures.escape(exception)) return;
    this.#failing = this.#hasLosers = true;
    await this.scheduler.runUntilBlocked();
    // A branch's `snooze` or `continueAs` must not hide the failure.
    if (!this.#writeFailed) this.#escaping = [exception];
  }

  /** The other branches were cancelled too. They run until they end, or wait for a time, a signal or a message. */
  async #finishCleanUp(): Promise<void> {
    const { scheduler } = this;
    await scheduler.runUntilBlocked();
    const working = scheduler.waiting.some(({ type }) => type === "RUN" || type === "CALL");
    if (this.#stop || !working || !(await scheduler.commit()) || this.#stop) return;
    this.suspend({ waits: oneRequest(scheduler.waiting.flatMap(({ waits }) => waits)) });
  }

  #suspendFor(calls: Call[]): void {
    const { failures } = this.scheduler;
    const overlooked = failures.overlooked();
    if (overlooked) {
      const { name, error } = overlooked;
      this.#verdict ??= this.#ownSettlement(thrown(error), error);
      this.#halt(error instanceof Error ? error : new Error(`step \`${name}\` failed`));
      return;
    }
    this.#escaping = failures.escaping();
    this.suspend({ waits: oneRequest(calls.flatMap(({ waits }) => waits)) });
  }

  #ownSettlement(own: Settlement, exception: unknown): Settlement {
    if (own.kind !== "fail") return own;
    // `Promise.any` wraps the errors of its members.
    const members: unknown[] = exception instanceof AggregateError ? [exception.errors].flat() : [];
    const cancelled = members.find((error) => error instanceof Cancelled);
    if (cancelled) return thrown(cancelled);
    if (!this.scheduler.failures.isFinal(exception)) return own;
    return { kind: "fail", failure: { ...own.failure, permanent: true, retryDelay: undefined } };
  }

  async #reportRejections(): Promise<void> {
    await nextTurn(); // Node.js reports them after the microtasks
    if (this.#stop !== HANDLER_ENDED) return;
    for (const { reason } of this.scheduler.flow.unawaited()) {
      this.owner.warn(`a promise was rejected, and the handler did not await it: ${describe(reason)}`);
    }
  }

  #refuse(stop: Error): Promise<never> {
    if (this.#isForgotten && this.#refusals === 0) this.owner.warn(stop.message);
    if (++this.#refusals <= MAX_REFUSALS) return rejected(this.#halt(stop));
    this.owner.abandonHandler(stop);
    return new Promise(() => {});
  }

  #refused(what: string, error: WharfError): void {
    if (this.#aborted) return;
    this.#writeFailed = true;
    // Without a reason, the error is not the cluster's: gRPC uses the same code for a message that is too large.
    if (error.code === "RESOURCE_EXHAUSTED" && error.reason) return this.#snoozeForCapacity(what, error);
    if (isLeaseEnded(error)) this.owner.abort(leaseLostError(error.message));
    this.#verdict ??= rejection(`${what} could not be recorded`, error);
    this.#halt(error);
  }

  /** Spends no attempt, and gives the slot to packages that can free capacity. It replaces concurrent waits. */
  #snoozeForCapacity(what: string, { message, reason }: WharfError): void {
    if (this.#suspension?.snooze !== undefined || this.#verdict) return;
    this.owner.warn(
      `${what} could not be recorded; snoozing for ${CAPACITY_SNOOZE_MS / 1000}s: ${message} (${reason})`,
    );
    this.suspend({ snooze: CAPACITY_SNOOZE_MS });
  }

  /** Rejects the blocked calls and all further ones. Returns the first reason for that. */
  #halt(reason: Error): Error {
    ignoreIfUnhandled((this.#stop ??= reason));
    this.scheduler.stop(this.#stop);
    return this.#stop;
  }
}

/** The waits that fit into one request, children last. A later suspension starts the others. */
function oneRequest(waits: proto.WaitInit[]): proto.WaitInit[] {
  let bytes = 0;
  return waits
    .toSorted((a, b) => Number(!!a.child) - Number(!!b.child))
    .slice(0, MAX_BATCH_ITEMS)
    .filter((wait, index, all) => {
      bytes += encode(proto.writeWait, wait).length;
      return bytes <= MAX_PAYLOAD_BYTES || !all[index - 1]?.child;
    });
}

function abandoned(): Error {
  const error = new Abandoned();
  ignoreIfUnhandled(error);
  return error;
}

/** The caller may await the promise late or never. */
function rejected(error: Error): Promise<never> {
  const promise = Promise.reject(error);
  promise.catch(() => {});
  return promise;
}
