package steps

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

// A rollback takes two deliveries (ADR 0040). The first records its start. The second replays the handler, because only
// the names of undos are stored, and then runs the functions that the handler has registered again.

const (
	maxUndos       = 8192
	maxLoggedNames = 10
)

type skippedCall struct {
	name                string
	followsCancellation bool
}

// Undo registers a step that runs only in a rollback. An error means that the branch must return.
func Undo(ctx context.Context, name string, policy Policy, body Body) error {
	return within(ctx, func(b *Branch) error {
		r := b.run
		if r.undos == nil {
			r.undos = map[string]*function{}
		}
		f := &function{ctx: ctx, body: body, policy: policy, undo: true, name: name, ownName: b.ownName(name)}
		stored, err := b.claimUndo(f)
		if err != nil {
			return err
		}
		if err := r.addUndo(stored, f); err != nil {
			return err
		}
		b.refusals = max(b.refusals-1, 0) // After ErrCancelled, within has counted this call, which is no refusal.
		r.undoOrder = append(r.undoOrder, stored)
		return nil
	})
}

// claimUndo returns the name under which an undo is stored. A late one may have its plain name, if an earlier run has
// reached it before the loss. It therefore borrows such a record, until an undo that is not late asks for the same name.
func (b *Branch) claimUndo(f *function) (string, error) {
	r, name, own := b.run, f.name, f.ownName
	if err := r.checkName(name); err != nil {
		return "", err
	}
	step, err := b.claim(own, wharfv1.Step_RUN, true)
	if err != nil {
		return "", err
	}
	if step == nil && r.steps[name].GetUndo() && r.undos[name] == nil {
		return name, nil
	}
	if borrower := r.undos[own]; borrower != nil {
		if err = r.addUndo(borrower.ownName, borrower); err == nil {
			r.undoOrder[slices.Index(r.undoOrder, own)] = borrower.ownName
		}
	}
	return own, err
}

// addUndo keeps the function, and records its name unless that is stored.
func (r *Run) addUndo(name string, f *function) error {
	isNew := r.steps[name] == nil
	if isNew {
		if r.undoCount++; r.undoCount > maxUndos {
			return r.tooManyUndos(name)
		}
	}
	r.undos[name], r.hasUndo = f, true
	r.queueUnrecorded()
	if isNew {
		r.queue(0, observation(name, &wharfv1.Observation{Action: &wharfv1.Observation_Undo{Undo: true}}))
	}
	return nil
}

// KeyName returns the name from which the caller's idempotency key is derived. That of a recorded step never changes.
// In a rollback, the caller is the running undo or else the active branch. The run can be nil.
func (r *Run) KeyName(name string) string {
	if r == nil || r.rollback == nil {
		return name
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.undoing != nil && r.undoing.name == name {
		return r.undoing.ownName
	}
	if r.undoing != nil || r.history == nil || r.steps[name] != nil && !r.steps[name].Undo {
		return name
	}
	return r.active.ownName(name)
}

// tooManyUndos only ends the replay of a rollback, so that the earlier undos run.
func (r *Run) tooManyUndos(name string) error {
	problem := fmt.Sprintf("undo %q exceeds the limit of %d undos", name, maxUndos)
	if r.rollback == nil {
		return r.misuse("STEP_LIMIT", "%s; undo several effects with one", problem)
	}
	r.logger().Warn(problem + ", so the rollback skips it")
	return permanent("STEP_LIMIT", "%s", problem)
}

func startRollback(cause string) error {
	return &attempt.Control{Outcome: func() attempt.Outcome {
		return attempt.Outcome{RollBack: &wharfv1.StartRollbackRequest{Cause: attempt.Truncate(cause, maxErrorBytes)}}
	}}
}

func (r *Run) cancellationRollsBack() bool { return r.cancelled && r.hasUndo && r.rollback == nil }

// stopIfCancelled ends the run before its next step or wait, if undos clean up after the cancellation instead.
func (r *Run) stopIfCancelled() error {
	if r.cancellationRollsBack() {
		return r.halt(startRollback(""))
	}
	return nil
}

// settleUndos takes the error of a run that has ended, and commits what a rollback will need. It returns the error that
// decides the outcome.
func (r *Run) settleUndos(err error) error {
	switch {
	case r.rollback != nil:
		return err
	// If the worker has interrupted the handler, the error may only be a result of that.
	case err != nil && attempt.RollsBack(err) && r.handlerCtx.Err() != context.Canceled:
		return cmp.Or(r.prepareRollback(), startRollback(fmt.Sprint(err)))
	// A completion or a continuation would discard the undos.
	case r.cancellationRollsBack(), r.history != nil && r.cancelling && r.hasUndo && (err == nil || continues(err)):
		return cmp.Or(r.prepareRollback(), startRollback(""))
	case err != nil && slices.ContainsFunc(r.queued, registersUndo) && !continues(err):
		return cmp.Or(r.flush(), err)
	case err == nil && slices.ContainsFunc(r.queued, r.mustPrecedeEnd):
		return r.flush()
	}
	return err
}

func continues(err error) bool { return err != nil && attempt.OutcomeOf(err).Continue != nil }

// prepareRollback commits all that the branches have received, so that the rollback's replay gets as far as they did.
func (r *Run) prepareRollback() error {
	r.root.proceed()
	for _, b := range r.branches {
		if !b.abandoned() {
			b.proceed()
		}
	}
	r.queueUnrecorded()
	return r.flush()
}

// Handle calls a handler. If the package is being rolled back, it then runs the undos.
func Handle(ctx context.Context, handler func(context.Context) error) error {
	if b, _ := ctx.Value(branchKey{}).(*Branch); b == nil || b.run.rollback == nil {
		return handler(ctx)
	}
	replay, err := Go(ctx, handler)
	if err != nil {
		return err
	}
	return within(ctx, func(b *Branch) error {
		if err := b.collectUndos(replay); err != nil {
			return b.run.halt(err)
		}
		if err := b.runUndos(ctx); err != nil {
			return b.run.halt(err)
		}
		b.run.logSkipped()
		// The completion has no result and no children, and middleware cannot change it.
		b.run.halt(&attempt.Control{Outcome: func() attempt.Outcome { return attempt.Outcome{Done: &wharfv1.Completion{}} }})
		return nil
	})
}

// collectUndos waits for the handler and all of its branches, and checks that they have reached each stored undo.
func (b *Branch) collectUndos(replay *Branch) error {
	r := b.run
	running := func(other *Branch) bool { return other.endedAt == 0 && other.descendsFrom(replay) }
	if err := b.join(nil, func() bool { return !slices.ContainsFunc(r.branches, running) }); err != nil {
		return err
	}
	if r.handlerCtx.Err() != nil { // That may have ended the replay early.
		return context.Cause(r.handlerCtx)
	}
	for _, step := range r.job.Delivery.Steps {
		if step.Undo && step.Status != wharfv1.Step_COMPLETED && r.undos[step.Name] == nil {
			return r.missingUndo(step.Name, replay)
		}
	}
	return nil
}

func (r *Run) missingUndo(name string, replay *Branch) error {
	// An error that no ErrCancelled can have caused may be temporary, so it does not show that the undo is gone.
	if err := replay.err; err != nil && replay.early && !attempt.RollsBack(err) && !errors.Is(err, attempt.ErrSuspended) {
		return err
	}
	advice := "restore it, or remove a step that was added before it"
	if len(r.skipped) > 0 {
		advice = fmt.Sprintf("step %q has no record, so remove it if a deploy has added it, or else restore the undo", r.skipped[0].name)
	}
	return permanent("UNDO_MISSING", "the handler no longer registers the undo %q; %s, and retry the job. Its replay returned: %v", name, advice, replay.err)
}

func (r *Run) noteSkipped(name string, followsCancellation bool) {
	if r.steps[name] == nil && !slices.ContainsFunc(r.skipped, func(c skippedCall) bool { return c.name == name }) {
		r.skipped = append(r.skipped, skippedCall{name, followsCancellation})
	}
}

// logSkipped leaves out the calls that the rollback has interrupted. Those that follow them are probably meant to clean up.
func (r *Run) logSkipped() {
	var names []string
	for _, c := range r.skipped {
		if c.followsCancellation {
			names = append(names, c.name)
		}
	}
	if len(names) > 0 {
		r.logger().Warn("the rollback skipped steps; to clean up in a rollback, use wharf.Undo", "count", len(names), "steps", names[:min(len(names), maxLoggedNames)])
	}
}

func (b *Branch) runUndos(ctx context.Context) error {
	r := b.run
	for _, name := range slices.Backward(r.undoOrder) {
		f := r.undos[name]
		f.ctx = undoContext{ctx, context.WithoutCancel(f.ctx)}
		r.undoing = f
		c := r.planFunction(name, r.steps[name], f)
		if err := b.block(c); err != nil {
			return err
		}
		if failure := c.outcome.values[0].Err; failure != nil {
			return failure
		}
	}
	return nil
}

// undoContext adds the values of the context with which an undo was registered. The handler may have cancelled that.
type undoContext struct {
	context.Context
	values context.Context
}

func (c undoContext) Value(key any) any {
	if value := c.values.Value(key); value != nil {
		return value
	}
	return c.Context.Value(key)
}

// interrupt fails the calls that a rollback cannot replay. Of several children, those that have finished keep their values.
func (r *Run) interrupt() (found bool) {
	if r.rollback == nil {
		return false
	}
	for _, c := range slices.Clone(r.blocked) {
		if c.parts == nil {
			continue
		}
		c.outcome, r.interrupted, found = &outcome{}, true, true
		r.noteSkipped(c.name, c.followsCancellation)
		for _, part := range c.parts {
			value := r.interruption(part.Name)
			if step := r.steps[part.Name]; isFinished(step) {
				value = r.joint(step).values[0]
			}
			c.outcome.values = append(c.outcome.values, value)
		}
		r.resume(c)
	}
	return found
}

// interrupts reports whether a rollback fails a call at once. That includes a loop that repeats a cancelled call.
func (r *Run) interrupts(name string) bool {
	return r.interrupted || r.rollback != nil && r.cancelled && r.used[name]
}

func (r *Run) interruption(name string) Value {
	return cancelledValue(name, cmp.Or(r.cancellation.GetError(), r.rollback.Error, "the job is being rolled back"))
}

func cancelledValue(name, reason string) Value {
	return Value{Err: &Error{Step: name, Code: cancelRequested, Message: reason, kinds: []error{ErrCancelled}}}
}
