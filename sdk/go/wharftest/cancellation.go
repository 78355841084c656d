package wharftest

import (
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	"wharf.example/wharf/wharfv1"
)

// cancellation is the state of [Job.CancelDuring]. Apart from checkCancellation, the functions in this file need lease.mu.
type cancellation struct {
	during    string
	arrived   bool
	requested bool // It has arrived, and has not interrupted the handler yet.
	// While the handler may be compensating a failure, the names of the steps that it had before.
	beforeCompensation []string
	// The results in Job.Steps, if the cancellation arrives during one. Each appears as a backoff until it is reached.
	unreached map[string]any
}

// cancelling reports whether the handler must start no more functions.
func (l *lease) cancelling() bool {
	return l.requested && (l.beforeCompensation == nil || l.hasUndo())
}

func (l *lease) hasUndo() bool { return slices.ContainsFunc(l.next.Steps, (*wharfv1.Step).GetUndo) }

func (l *lease) names() (names []string) {
	for _, step := range l.next.Steps {
		if step.Name != "" {
			names = append(names, step.Name)
		}
	}
	return names
}

func (l *lease) reach(name string) {
	if name == l.during && !l.arrived {
		l.arrived, l.requested = true, l.rollback == nil
	}
}

func (l *lease) noteRecord(record *wharfv1.StepRecord) {
	if !record.Observation.GetUndo() {
		l.reach(record.Name)
	}
	if l.beforeCompensation == nil && (record.Status == wharfv1.Step_FAILED || record.Observation.GetHandled()) {
		l.beforeCompensation = l.names()
	}
}

// interrupt starts the rollback or fails the waits, if the cancellation is due. It reports whether it was.
func (l *lease) interrupt(waits []*wharfv1.Wait) bool {
	compensates := false
	for _, wait := range waits {
		l.reach(wait.Name)
		compensates = compensates || (wait.GetResume() || wait.GetChild() != nil) && !slices.Contains(l.beforeCompensation, wait.Name)
	}
	if !compensates {
		l.beforeCompensation = nil
	}
	if len(waits) == 0 || !l.cancelling() {
		return false
	}
	l.completeSiblings(waits)
	if l.hasUndo() {
		l.startRollback("")
		return true
	}
	l.requested = false
	l.add(&wharfv1.Step{Type: wharfv1.Step_CANCELLATION, Status: wharfv1.Step_COMPLETED})
	for _, wait := range waits {
		if step := l.find(wait.Name); step.Status == wharfv1.Step_PENDING {
			delete(l.unreached, wait.Name)
			step.Status, step.ErrorCode, step.Order, step.FinishTime = wharfv1.Step_FAILED, "CANCEL_REQUESTED", 0, timestamppb.New(l.now)
		}
	}
	return true
}

// completeSiblings gives the other children of a CallAll their results, if the cancellation arrives during one.
func (l *lease) completeSiblings(waits []*wharfv1.Wait) {
	named := slices.IndexFunc(waits, func(wait *wharfv1.Wait) bool { return wait.Name == l.during && wait.Group != 0 })
	for i, wait := range waits {
		if value, given := l.waits[wait.Name]; given && named >= 0 && i != named && wait.Group == waits[named].Group {
			l.complete(l.find(wait.Name), value)
		}
	}
}

// heldBack returns the entries that a delivery has for the unreached results. They replace earlier ones of their names.
func (l *lease) heldBack() (entries []*wharfv1.Step) {
	for name := range l.unreached {
		entries = append(entries, &wharfv1.Step{
			Name: name, Type: wharfv1.Step_RUN, Status: wharfv1.Step_PENDING, DueTime: timestamppb.New(l.now), Undo: l.find(name).GetUndo(),
		})
	}
	return entries
}

// completeHeldBack reports whether the handler has reached any of those results.
func (l *lease) completeHeldBack(waits []*wharfv1.Wait) (found bool) {
	if l.cancelling() {
		return false
	}
	for _, wait := range waits {
		if value, held := l.unreached[wait.Name]; held {
			delete(l.unreached, wait.Name)
			l.complete(l.add(&wharfv1.Step{Name: wait.Name, Type: wharfv1.Step_RUN, Undo: l.find(wait.Name).GetUndo()}), value)
			l.reach(wait.Name)
			found = true
		}
	}
	return found
}

// checkCancellation keeps a test from passing because its cancellation never came.
func (l *lease) checkCancellation() {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.during != "" && !l.arrived {
		l.t.Fatalf("CancelDuring names %q, which was never reached; the steps are %q", l.during, l.names())
	}
}
