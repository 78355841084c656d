package steps

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

// call blocks a branch. Its fields say how it can continue.
type call struct {
	branch *Branch
	wake   chan struct{}
	name   string

	outcome  *outcome
	function *function               // Not started yet.
	cancel   context.CancelCauseFunc // Set while the function runs.
	message  string                  // The name of a message that it can take.
	waits    []*wharfv1.Wait         // What a suspension names for it.
	decided  func() bool             // For a join.
}

// advance takes decisions until a branch is active, or until only a function or a commit can change anything.
// Like all functions in this file, it needs mu.
func (r *Run) advance() {
	for r.active == nil {
		if len(r.ready) == 0 {
			r.unblock()
		}
		if len(r.ready) > 0 {
			c := r.ready[0]
			if r.ready = r.ready[1:]; c.branch.endedAt == 0 {
				r.active = c.branch
			}
			close(c.wake)
		} else if r.stop != nil || r.writing || !(r.replay() || r.startFunctions() || r.observe() || r.suspend()) {
			return
		}
	}
}

// unblock resumes the joins that are decided, and the calls of stopped branches once their function has returned.
func (r *Run) unblock() {
	r.blocked = slices.DeleteFunc(r.blocked, func(c *call) bool {
		free := c.cancel == nil && c.branch.stopped() != nil || c.decided != nil && c.decided()
		if free {
			r.ready = append(r.ready, c)
		}
		return free
	})
}

func (r *Run) resume(c *call) {
	r.blocked, r.ready = slices.DeleteFunc(r.blocked, func(other *call) bool { return other == c }), append(r.ready, c)
	if c.outcome.failed() {
		c.branch.caught = append(c.branch.caught, c.outcome)
	} else if c.outcome.signal != "" {
		c.branch.signals = append(c.branch.signals, c.outcome.signal)
	}
}

// replay resumes the call with the lowest committed order.
func (r *Run) replay() bool {
	var next *call
	for _, c := range r.blocked {
		if c.outcome != nil && c.outcome.order > 0 && (next == nil || c.outcome.order < next.outcome.order) {
			next = c
		}
	}
	if next != nil {
		r.resume(next)
	}
	return next != nil
}

// startFunctions first commits the decisions that have led to them.
func (r *Run) startFunctions() bool {
	if r.cancelling || !slices.ContainsFunc(r.blocked, func(c *call) bool { return c.function != nil }) {
		return false
	}
	if r.handlerCtx.Err() != nil {
		r.halt(context.Cause(r.handlerCtx))
	} else if !r.commit() {
		for _, c := range r.blocked {
			if c.function != nil {
				r.start(c)
			}
		}
	}
	return true
}

// observe gives the earliest outcome without an order the next one.
func (r *Run) observe() bool {
	var next *call
	var earliest *wharfv1.Step
	calls := 0
	for _, c := range r.blocked {
		var source *wharfv1.Step
		if c.outcome != nil {
			source = c.outcome.source
		} else if c.message != "" && !r.cancelling {
			source = r.peek(c.name, c.message)
		}
		if source != nil && (next == nil || r.compare(source, earliest) < 0) {
			next, earliest = c, source
		}
		if c.decided == nil {
			calls++
		}
	}
	switch {
	case next == nil:
		return false
	case next.outcome == nil: // The handler gets a message only once it is committed.
		r.queueHandled()
		next.outcome = r.take(next.name, earliest)
		r.number(next.outcome)
		r.write()
		return true
	case calls > 1 || next.outcome.failed() || r.steps[next.name].GetStatus() == wharfv1.Step_PENDING:
		r.number(next.outcome)
	}
	r.resume(next)
	return true
}

// suspend ends the run if only the cluster can resume its calls.
func (r *Run) suspend() bool {
	if slices.ContainsFunc(r.blocked, func(c *call) bool { return c.cancel != nil }) {
		return false
	}
	for _, b := range r.branches {
		// A wait may depend on what a branch has failed to do, unless that was only waiting too.
		if b.err != nil && b.overlooked() && !onlyWaited(b.err) {
			r.halt(b.err)
			return true
		}
	}
	if r.commit() {
		return true
	}
	if waits := r.waits(); len(waits) == 0 {
		r.misuse("STEP_INVALID", "all branches are waiting for each other")
	} else {
		r.halt(&attempt.Control{Outcome: func() attempt.Outcome {
			return attempt.Outcome{Suspend: &wharfv1.SuspendPackageRequest{Waits: waits, WakeOnAny: true}}
		}})
	}
	return true
}

func onlyWaited(err error) bool {
	return errors.Is(err, ErrTimeout) || errors.Is(err, ErrChildFailed) || errors.Is(err, ErrCancelled)
}

// waits returns those that fit into one request, children last. A later suspension starts the others.
func (r *Run) waits() []*wharfv1.Wait {
	var others, children []*wharfv1.Wait
	bytes := 0
	for _, c := range r.blocked {
		for _, wait := range c.waits {
			if wait.GetChild() == nil {
				others = append(others, wait)
			} else if bytes += proto.Size(wait); bytes <= transport.MaxMessageBytes/2 || children == nil {
				children = append(children, wait)
			}
		}
	}
	all := append(others, children...)
	return all[:min(len(all), transport.MaxItems)]
}
