package wharftest

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

var timeoutCodes = map[wharfv1.Step_Type]string{
	wharfv1.Step_WAIT: "SIGNAL_TIMEOUT", wharfv1.Step_RECEIVE: "MESSAGE_TIMEOUT", wharfv1.Step_CALL: "CHILD_TIMEOUT",
}

// lease plays the server's part for one job.
type lease struct {
	t     testing.TB
	waits map[string]any

	mu       sync.Mutex
	now      time.Time
	next     *wharfv1.Delivery
	children []*wharfv1.NewPackage
	progress *wharfv1.Progress
	rollback *wharfv1.Step
	cancellation
}

func (l *lease) Checkpoint(_ context.Context, data []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.next.Checkpoint = bytes.Clone(data)
	return nil
}

func (l *lease) Progress(fraction float64, message string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.progress = &wharfv1.Progress{Fraction: fraction, Message: message}
}

func (l *lease) Record(_ context.Context, records []*wharfv1.StepRecord) (attempt.Updates, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, r := range records {
		step := l.find(r.Name)
		switch {
		case r.Observation == nil:
			l.add(&wharfv1.Step{
				Name: r.Name, Type: wharfv1.Step_RUN, Status: r.Status, Value: r.Value, ContentType: r.ContentType,
				Error: r.Error, ErrorCode: r.ErrorCode, Order: r.Order, Attempts: r.Attempts, Undo: step.GetUndo(),
			})
		case r.Observation.GetUndo() && step == nil:
			l.add(&wharfv1.Step{Name: r.Name, Type: wharfv1.Step_RUN, Status: wharfv1.Step_PENDING, Undo: true})
		case step != nil:
			step.WonRaces |= r.WonRaces
			step.Order, step.Handled = max(step.Order, r.Order), step.Handled || r.Observation.GetHandled()
		}
		l.noteRecord(r)
	}
	return attempt.Updates{Cancelling: l.cancelling()}, nil
}

func (l *lease) startRollback(cause string) {
	if l.requested = false; cause == "" && l.arrived {
		cause = "cancelled gracefully"
	}
	l.rollback = l.add(&wharfv1.Step{Type: wharfv1.Step_ROLLBACK, Status: wharfv1.Step_PENDING, Error: cause})
}

func (l *lease) find(name string) *wharfv1.Step {
	for _, step := range l.next.Steps {
		if step.Name == name {
			return step
		}
	}
	return nil
}

func (l *lease) add(step *wharfv1.Step) *wharfv1.Step {
	l.next.Steps = append(slices.DeleteFunc(l.next.Steps, func(old *wharfv1.Step) bool { return old.Name == step.Name && old.Type == step.Type }), step)
	return step
}

// wake finishes the waits that have a value, or else the earliest timer. It reports whether the job can continue.
func (l *lease) wake(waits []*wharfv1.Wait) (woken bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.completeHeldBack(waits) {
		return true
	}
	for _, wait := range waits {
		if l.find(wait.Name) == nil {
			l.start(wait)
		}
	}
	if l.interrupt(waits) {
		return true
	}
	var timer *wharfv1.Step
	for _, wait := range waits {
		step := l.find(wait.Name)
		if value, given := l.waits[wait.Name]; wait.GetResume() {
			woken = true
		} else if given {
			woken = true
			l.complete(step, value)
		} else if step.DueTime != nil && (timer == nil || step.DueTime.AsTime().Before(timer.DueTime.AsTime())) {
			timer = step
		}
	}
	if woken || timer == nil {
		return woken
	}
	if due := timer.DueTime.AsTime(); due.After(l.now) {
		l.now = due
	}
	if l.complete(timer, nil); timer.Type != wharfv1.Step_SLEEP {
		timer.Status, timer.ErrorCode = wharfv1.Step_FAILED, timeoutCodes[timer.Type]
	}
	return true
}

func (l *lease) start(wait *wharfv1.Wait) *wharfv1.Step {
	step := &wharfv1.Step{Name: wait.Name, Status: wharfv1.Step_PENDING}
	if wait.Timeout != nil {
		step.DueTime = timestamppb.New(l.now.Add(wait.Timeout.AsDuration()))
	}
	switch target := wait.Target.(type) {
	case *wharfv1.Wait_Resume:
		step.Type = wharfv1.Step_RUN
	case *wharfv1.Wait_Sleep:
		step.Type, step.DueTime = wharfv1.Step_SLEEP, timestamppb.New(l.now.Add(target.Sleep.AsDuration()))
	case *wharfv1.Wait_SleepUntil:
		step.Type, step.DueTime = wharfv1.Step_SLEEP, target.SleepUntil
	case *wharfv1.Wait_Signal:
		step.Type, step.Signal = wharfv1.Step_WAIT, target.Signal
	case *wharfv1.Wait_Message:
		step.Type, step.Signal = wharfv1.Step_RECEIVE, target.Message
	case *wharfv1.Wait_Child:
		step.Type, step.Child = wharfv1.Step_CALL, &wharfv1.PackageRef{Queue: target.Child.Queue, Id: target.Child.Id}
		if !l.cancelling() {
			l.children = append(l.children, target.Child)
		}
	}
	return l.add(step)
}

func (l *lease) complete(step *wharfv1.Step, value any) {
	step.FinishTime = timestamppb.New(l.now)
	if err, failed := value.(error); !failed {
		content := encode(l.t, value)
		step.Status, step.Value, step.ContentType = wharfv1.Step_COMPLETED, content.Payload, content.ContentType
	} else if step.Type == wharfv1.Step_CALL {
		step.Status, step.ErrorCode = wharfv1.Step_FAILED, "CHILD_FAILED"
		step.Error, step.ChildCode = err.Error(), attempt.OutcomeOf(err).Fail.GetCode()
	} else {
		l.t.Fatalf("step %q is not a child, so its value cannot be an error", step.Name)
	}
}
