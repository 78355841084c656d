package wharf

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

const (
	labelPrefix        = "wharf."
	maxLabelValueBytes = 1024
)

var (
	producerSpan = spanOptions(trace.SpanKindProducer, "send")
	consumerSpan = spanOptions(trace.SpanKindConsumer, "process")
)

func newTracer(provider trace.TracerProvider) trace.Tracer {
	if provider == nil {
		provider = otel.GetTracerProvider()
	}
	return provider.Tracer("wharf")
}

func spanOptions(kind trace.SpanKind, operation string) []trace.SpanStartOption {
	return []trace.SpanStartOption{trace.WithSpanKind(kind), trace.WithAttributes(
		attribute.String("messaging.system", "wharf"),
		attribute.String("messaging.operation.name", operation),
		attribute.String("messaging.operation.type", operation),
	)}
}

func describeSpan(span trace.Span, queue, id string) {
	if span.IsRecording() {
		span.SetAttributes(attribute.String("messaging.destination.name", queue), attribute.String("messaging.message.id", id))
	}
}

func endSpan(span trace.Span, err error) {
	if err != nil && span.IsRecording() {
		span.SetStatus(codes.Error, fmt.Sprint(err))
	}
	span.End()
}

// injectTrace writes only W3C trace context, because deduplication ignores only those two labels.
func injectTrace(ctx context.Context, labels map[string]string) {
	if !trace.SpanContextFromContext(ctx).IsValid() || labels[labelPrefix+"traceparent"] != "" {
		return
	}
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	for key, value := range carrier {
		if len(value) <= maxLabelValueBytes {
			labels[labelPrefix+key] = value
		}
	}
}

// startAttemptSpan links to the span of each producer. A single job continues that trace, and a batch starts its own.
func startAttemptSpan(ctx context.Context, tracer trace.Tracer, jobs []*Delivery, batch bool) (context.Context, trace.Span) {
	var links []trace.Link
	for _, job := range jobs {
		if parent := job.Labels[labelPrefix+"traceparent"]; parent != "" {
			carrier := propagation.MapCarrier{"traceparent": parent, "tracestate": job.Labels[labelPrefix+"tracestate"]}
			links = append(links, trace.LinkFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier)))
		}
	}
	options, first := consumerSpan, jobs[0]
	if links != nil {
		if options = append([]trace.SpanStartOption{trace.WithLinks(links...)}, options...); !batch {
			ctx = trace.ContextWithSpanContext(ctx, links[0].SpanContext)
		}
	}
	ctx, span := tracer.Start(ctx, "process "+first.Queue, options...)
	if batch {
		span.SetAttributes(attribute.String("messaging.destination.name", first.Queue), attribute.Int("messaging.batch.message_count", len(jobs)))
	} else if span.IsRecording() {
		describeSpan(span, first.Queue, first.ID)
		span.SetAttributes(attribute.Int("messaging.wharf.attempt", first.Attempt))
	}
	return ctx, span
}
