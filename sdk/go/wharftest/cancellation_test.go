package wharftest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"wharf.example/wharf"
)

func trip(ctx context.Context, _ *wharf.Job[int]) error {
	for _, name := range []string{"a", "b"} {
		if _, err := wharf.Step(ctx, name, one); err != nil {
			return err
		}
		wharf.Undo(ctx, "un"+name, succeed)
	}
	booked, err := wharf.CallAll[string](ctx, "book", []wharf.Submission{wharf.NewSubmission("q", 1), wharf.NewSubmission("q", 2)})
	for _, booking := range booked {
		if booking != "" {
			wharf.Undo(ctx, "un"+booking, succeed)
		}
	}
	return err
}

func TestACancellationDuringAnyStepRunsTheUndos(t *testing.T) {
	waits := map[string]any{"book/0": "hotel", "book/1": "flight"}
	for during, undone := range map[string]string{"a": "[una]", "b": "[unb una]", "book/1": "[unhotel unb una]"} {
		for _, given := range []map[string]any{nil, {"a": 1, "b": 2}} {
			o := Run(t, workerOf(nil, trip), Job{Queue: "q", Steps: given, Waits: waits, CancelDuring: during})
			prints(t, undone+" true cancelled gracefully", o.Undone, o.RolledBack, o.RollbackCause)
		}
	}
}

func TestACancellationSparesACompensationUntilItsNextPause(t *testing.T) {
	for during, reached := range map[string]string{"book": "[]", "pack": "[]", "ship": "[refund mail]", "refund": "[refund mail]"} {
		var done []string
		o := Run(t, workerOf(nil, func(ctx context.Context, _ *wharf.Job[int]) error {
			done = nil
			if _, err := wharf.Step(ctx, "book", one); err != nil {
				return err
			}
			if err := wharf.Sleep(ctx, "pack", time.Hour); err != nil {
				return err
			}
			wharf.Step(ctx, "ship", fails)
			for _, name := range []string{"refund", "mail"} {
				if _, err := wharf.Step(ctx, name, one); err != nil {
					return err
				}
				done = append(done, name)
			}
			return wharf.Sleep(ctx, "rest", time.Hour)
		}), Job{Queue: "q", CancelDuring: during})
		prints(t, during+" "+reached+" true", during, done, errors.Is(o.Err, wharf.ErrCancelled))
	}
}

type fatalRecorder struct {
	testing.TB
	message string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) { r.message = fmt.Sprintf(format, args...) }

func TestACancellationThatNeverArrivesFailsTheTest(t *testing.T) {
	recorder := &fatalRecorder{TB: t}
	Run(recorder, workerOf(nil, trip), Job{Queue: "q", CancelDuring: "book"})
	prints(t, `CancelDuring names "book", which was never reached; the steps are ["a" "una" "b" "unb" "book/0" "book/1"]`, recorder.message)
}
