package steps

import (
	"cmp"
	"context"
	"strings"
	"unicode/utf8"

	"wharf.example/wharf/wharfv1"
)

const maxNameBytes = 256

func (r *Run) checkName(name string) error {
	if name == "" || len(name) > maxNameBytes || !utf8.ValidString(name) || strings.ContainsFunc(name, func(c rune) bool { return c < ' ' || c == 0x7f }) {
		return r.misuse("STEP_INVALID", "invalid name %q: use 1 to %d bytes of UTF-8 without control characters", name, maxNameBytes)
	}
	return nil
}

// claim takes a name for this run, and returns its step if that is recorded.
func (b *Branch) claim(name string, kind wharfv1.Step_Type, undo bool) (*wharfv1.Step, error) {
	r := b.run
	step := r.steps[name]
	switch {
	case r.used[name]:
		return nil, r.misuse("STEP_REPEATED", "the step name %q is used twice; in a loop, add a number", name)
	case step != nil && step.Type != kind:
		return nil, r.misuse("STEP_CONFLICT", "step %q was recorded as %v, not %v; rename it", name, step.Type, kind)
	case step != nil && step.Undo != undo:
		return nil, r.misuse("STEP_CONFLICT", "the name %q belongs to both a step and an undo; rename the new one", name)
	case kind == wharfv1.Step_CALL && isFinished(step) && step.ErrorCode == "STEP_LIMIT":
		return nil, r.misuse(step.ErrorCode, "step %q: %s", name, step.Error)
	}
	r.used[name] = true
	for contender := range b.contenders {
		if !undo {
			contender.firstCall = cmp.Or(contender.firstCall, name)
		}
	}
	b.claimWins(step)
	return step, r.checkName(name)
}

// refuse blocks the call of a late branch, which takes no name, until the branch is abandoned. Like any call, it
// handles the failures that the branch has received, so that a replay takes the same path to its undos.
func (b *Branch) refuse() error {
	b.run.handled, b.caught = append(b.run.handled, b.caught...), nil
	return b.block(&call{})
}

// Wait blocks until the cluster has finished all of the steps, and returns a value for each. Only children can be
// several. An error means that the branch must return.
func Wait(ctx context.Context, kind wharfv1.Step_Type, waits ...*wharfv1.Wait) (values []Value, err error) {
	err = within(ctx, func(b *Branch) error {
		if len(waits) == 0 {
			return nil
		}
		if b.late() {
			return b.refuse()
		}
		if b.run.interrupts(waits[0].Name) {
			b.run.noteSkipped(waits[0].Name, true)
			for _, wait := range waits {
				values = append(values, b.run.interruption(wait.Name))
			}
			return nil
		}
		if err := b.run.stopIfCancelled(); err != nil {
			return err
		}
		c, err := b.planWait(kind, waits)
		if err != nil {
			return err
		}
		b.proceed()
		if err = b.block(c); err == nil {
			values = c.outcome.values
		}
		return err
	})
	return values, err
}

func (b *Branch) planWait(kind wharfv1.Step_Type, waits []*wharfv1.Wait) (*call, error) {
	r, c := b.run, &call{name: waits[0].Name, parts: waits}
	var finished []*wharfv1.Step
	r.serial++
	for _, wait := range waits {
		step, err := b.claim(wait.Name, kind, false)
		if err != nil {
			return nil, err
		}
		if len(waits) > 1 {
			wait.Group = r.serial
		}
		if isFinished(step) {
			finished = append(finished, step)
		} else {
			c.waits = append(c.waits, wait)
		}
	}
	switch {
	case c.waits == nil:
		c.outcome = r.joint(finished...)
	case r.rollback != nil: // It takes no signal or message.
	case kind == wharfv1.Step_WAIT:
		c.outcome = r.signal(c.name, waits[0].GetSignal())
		return c, r.checkName(waits[0].GetSignal())
	case kind == wharfv1.Step_RECEIVE:
		c.message = waits[0].GetMessage()
		return c, r.checkName(c.message)
	}
	return c, nil
}
