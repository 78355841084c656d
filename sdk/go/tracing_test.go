package wharf

import (
	"context"
	"fmt"
	"testing"

	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
)

func TestATraceFollowsAJobAndItsChild(t *testing.T) {
	recorder := tracetest.NewSpanRecorder()
	f := setup(t, Config{TracerProvider: trace.NewTracerProvider(trace.WithSpanProcessor(recorder))})
	parent := f.submit(nil)
	serve(f, func(ctx context.Context, job *Job[any]) error {
		if job.ID == "child" {
			return errBoom
		}
		return job.AddChild(ctx, f.queue, nil, ID("child"))
	})
	ok(t, parent.Result(f.ctx, nil))
	f.dies(f.Job(f.queue, "child"), "", 1)
	spans := recorder.Ended()
	for i, want := range []string{"producer Unset", "consumer Unset", "consumer Error"} {
		if equal(t, fmt.Sprint(spans[i].SpanKind(), spans[i].Status().Code), want); i > 0 {
			equal(t, spans[i].Parent().SpanID(), spans[i-1].SpanContext().SpanID())
		}
	}
}
