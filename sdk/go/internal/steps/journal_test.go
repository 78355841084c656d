package steps

import (
	"context"
	"log/slog"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// refusingCluster refuses observations.
type refusingCluster struct{ attempt.Lease }

func (refusingCluster) Record(_ context.Context, records []*wharfv1.StepRecord) (attempt.Updates, error) {
	if slices.ContainsFunc(records, func(record *wharfv1.StepRecord) bool { return record.Observation != nil }) {
		return attempt.Updates{}, fault.New(codes.InvalidArgument, "BAD_FIELD", "no action")
	}
	return attempt.Updates{}, nil
}

func TestARefusedObservationFailsTheAttempt(t *testing.T) {
	ignoreFailure := func(ctx context.Context) error {
		_, _ = Wait(ctx, wharfv1.Step_CALL, &wharfv1.Wait{Name: "child"})
		return nil
	}
	for _, handler := range []code{seq(ignoreFailure, step("a")), seq(undo("u"), step("a")), seq(undo("u"), signal("x"))} {
		delivery := &wharfv1.Delivery{Steps: []*wharfv1.Step{{Name: "child", Type: wharfv1.Step_CALL, Status: wharfv1.Step_FAILED}}}
		run, ctx := Start(t.Context(), t.Context(), attempt.Job{Delivery: delivery, Lease: refusingCluster{}}, slog.Default)
		_, err := run.Close(handler(ctx))
		expect(t, describe(err), "fail BAD_FIELD")
	}
}
