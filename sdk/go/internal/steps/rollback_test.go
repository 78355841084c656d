package steps

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

var (
	errRollBack = &attempt.Failure{Err: errors.New("no stock"), RollBack: true}
	rollback    = &wharfv1.Step{Type: wharfv1.Step_ROLLBACK}
)

func undo(name string) code {
	return func(ctx context.Context) error { return Undo(ctx, name, Policy{}, nothing) }
}

func returns(err error) code { return func(context.Context) error { return err } }

func storedUndo(name string) *wharfv1.Step {
	return &wharfv1.Step{Name: name, Type: wharfv1.Step_RUN, Status: wharfv1.Step_PENDING, Undo: true}
}

func TestWhenAnUndoIsCommitted(t *testing.T) {
	next := &attempt.Control{Outcome: func() attempt.Outcome { return attempt.Outcome{Continue: &wharfv1.ContinuePackageRequest{}} }}
	for want, rest := range map[string]code{
		"done":                           seq(),
		"continue":                       returns(next),
		"[undo u]; [a]; done":            step("a"),
		"[undo u]; suspend x":            signal("x"),
		"[undo u]; suspend":              returns(attempt.Snooze(0)),
		"[undo u]; fail BUG":             returns(attempt.Failf("BUG", "")),
		`[undo u]; roll back "no stock"`: returns(errRollBack),
	} {
		expect(t, deliver(t, seq(undo("u"), rest), attempt.Updates{}), want)
	}
	expect(t, deliver(t, seq(undo("u"), signal("x")), attempt.Updates{}, storedUndo("u")), "suspend x")
}

func TestOnlyTheFirstUndosDelayAFunction(t *testing.T) {
	handler := seq(undo("u"), undo("v"), step("a"), undo("w"), step("b"))
	expect(t, deliver(t, handler, attempt.Updates{}), "[undo u, undo v]; [a]; [undo w, b]; done")
	expect(t, deliver(t, handler, attempt.Updates{}, storedUndo("u")), "[undo v, a]; [undo w, b]; done")
	expect(t, deliver(t, handler, attempt.Updates{Cancelling: true}), "[undo u, undo v]; suspend a")
}

func TestAnEarlySignalIsRecordedOnlyForARollback(t *testing.T) {
	for want, handler := range map[string]code{
		"[a]; done":                        seq(signal("x"), step("a")),
		"[signal x, undo u]; [a]; done":    seq(signal("x"), undo("u"), step("a")),
		"[undo u, signal x]; [a]; done":    seq(undo("u"), signal("x"), step("a")),
		`[signal x]; roll back "no stock"`: seq(signal("x"), returns(errRollBack)),
	} {
		expect(t, deliver(t, handler, attempt.Updates{}, sent(wharfv1.Step_SIGNAL, "x")), want)
	}
}

func TestACancellationRollsBackARunThatHasAnUndo(t *testing.T) {
	cancelled := &wharfv1.Step{Name: "a", Type: wharfv1.Step_RUN, Status: wharfv1.Step_FAILED, ErrorCode: cancelRequested, Order: 1}
	ignoring := func(ctx context.Context) error { _ = step("a")(ctx); return nil }
	expect(t, deliver(t, seq(ignoring, step("b")), attempt.Updates{}, cancelled), "[b]; done")
	for _, rest := range []code{seq(), step("b"), signal("x")} {
		expect(t, deliver(t, seq(undo("u"), ignoring, rest), attempt.Updates{}, cancelled), `[undo u]; roll back ""`)
	}
}

func TestARollbackRunsOnlyUnfinishedUndos(t *testing.T) {
	failed, finished := storedUndo("u"), storedUndo("v")
	failed.Order, failed.Error, finished.Status, finished.Order = 2, "timeout", wharfv1.Step_COMPLETED, 1
	stored := []*wharfv1.Step{failed, finished, rollback, sent(wharfv1.Step_SIGNAL, "x"), sent(wharfv1.Step_MESSAGE, "x")}
	for _, call := range []code{step("x"), signal("x"), receive("x")} {
		handler := seq(undo("u"), undo("v"), call, undo("beyond"))
		expect(t, deliver(t, handler, attempt.Updates{Cancelling: true}, stored...), "[u]; done")
	}
}

func TestARollbackEndsALoopThatRepeatsACancelledCall(t *testing.T) {
	for kind, call := range map[wharfv1.Step_Type]code{wharfv1.Step_RUN: step("x"), wharfv1.Step_WAIT: signal("x")} {
		cancelled := &wharfv1.Step{Name: "x", Type: kind, Status: wharfv1.Step_FAILED, ErrorCode: cancelRequested, Order: 1}
		loop := func(ctx context.Context) error {
			for call(ctx) != nil {
			}
			return nil
		}
		expect(t, deliver(t, seq(undo("u"), loop), attempt.Updates{}, storedUndo("u"), cancelled, rollback), "[u]; done")
	}
}

func TestAStepCannotTakeTheNameOfAnUndo(t *testing.T) {
	expect(t, deliver(t, step("u"), attempt.Updates{}, storedUndo("u")), "fail STEP_CONFLICT")
}

func TestAnInterruptedHandlerNeitherStartsNorChecksARollback(t *testing.T) {
	stopping, cancel := context.WithCancel(t.Context())
	cancel()
	for _, stored := range [][]*wharfv1.Step{nil, {storedUndo("u"), rollback}} {
		run, ctx := Start(t.Context(), stopping, attempt.Job{Delivery: &wharfv1.Delivery{Steps: stored}}, slog.Default)
		_, err := run.Close(Handle(ctx, returns(errRollBack)))
		expect(t, describe(err), "fail ")
	}
}

func TestUndosAfterACancelledCallAreNoRefusals(t *testing.T) {
	registered := 0
	handler := func(ctx context.Context) error {
		_ = signal("x")(ctx)
		for undo(fmt.Sprint(registered))(ctx) == nil {
			registered++
		}
		return nil
	}
	// The missing undo keeps the others from running.
	expect(t, deliver(t, handler, attempt.Updates{}, storedUndo("gone"), rollback), "fail UNDO_MISSING")
	expect(t, fmt.Sprint(registered), fmt.Sprint(maxUndos-1))
}
