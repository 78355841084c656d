"""W3C trace context in package labels, and OpenTelemetry spans if the application has set a tracer provider."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING

from . import proto
from ._version import __version__

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

TRACEPARENT = "wharf.traceparent"
TRACESTATE = "wharf.tracestate"
_MAX_LABELS = 64
_MAX_LABEL_BYTES = 1024

current_package: ContextVar[proto.Package | None] = ContextVar("wharf.current_package", default=None)
"""The package whose handler is running. What the handler submits inherits its trace context."""


def tracer() -> Tracer | None:
    """Returns None unless spans would be recorded. An application that never imported OpenTelemetry pays nothing."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import trace

    provider = trace.get_tracer_provider()
    if isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider)):
        return None
    return provider.get_tracer("wharf", __version__)


def current_labels(package: proto.Package | None = None) -> Mapping[str, str]:
    """The trace context of the active span, or else of the running package, or else from `TRACEPARENT`."""
    carrier: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        TraceContextTextMapPropagator().inject(carrier)
    if not carrier and (package := package or current_package.get()) is not None:
        carrier = _carrier(package)
    if not carrier and os.environ.get("TRACEPARENT"):
        carrier = {name: os.environ.get(name.upper(), "") for name in ("traceparent", "tracestate")}
    return {f"wharf.{name}": value for name, value in carrier.items() if 0 < len(value.encode()) <= _MAX_LABEL_BYTES}


def add_labels(package: proto.NewPackage, context: Mapping[str, str]) -> None:
    """Adds the context unless the package has its own, or would exceed the label limit."""
    if TRACEPARENT not in package.labels and len(package.labels) + len(context) <= _MAX_LABELS:
        package.labels.update(context)


def producing(destination: str, id: str) -> AbstractContextManager[Mapping[str, str]]:
    """Yields the context for a new package, that of a producer span if tracing is enabled.

    The span is never made current, because the caller is a generator that is suspended while it waits.
    """
    return nullcontext(current_labels()) if (active := tracer()) is None else _producer_span(active, destination, id)


@contextmanager
def _producer_span(active: Tracer, destination: str, id: str) -> Iterator[Mapping[str, str]]:
    from opentelemetry import trace

    span = active.start_span(
        f"send {destination}", kind=trace.SpanKind.PRODUCER, attributes=_attributes("send", destination, id)
    )
    try:
        with trace.use_span(span):
            labels = current_labels()
        yield labels
    except Exception as error:
        span.set_status(trace.Status(trace.StatusCode.ERROR, str(error)))
        raise
    finally:
        span.end()


@contextmanager
def consuming(active: Tracer, delivery: proto.Delivery) -> Iterator[None]:
    """Runs an attempt in a consumer span that is a child of the producer's span and links to it."""
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    package = delivery.package
    parent = TraceContextTextMapPropagator().extract(_carrier(package), context.Context())
    producer = trace.get_current_span(parent).get_span_context()
    attributes: dict[str, str | int] = {
        **_attributes("process", package.queue, package.id),
        "wharf.kind": package.kind,
        "wharf.attempt": delivery.attempt,
        "wharf.fence": delivery.fence,
    }
    links = [trace.Link(producer)] if producer.is_valid else []
    with active.start_as_current_span(f"process {package.queue}", parent, trace.SpanKind.CONSUMER, attributes, links):
        yield


@contextmanager
def consuming_batch(active: Tracer, packages: Sequence[proto.Package]) -> Iterator[None]:
    """Runs a batch in a new trace, whose consumer span links to the span of each producer."""
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    root, queue = context.Context(), packages[0].queue
    parents = (TraceContextTextMapPropagator().extract(_carrier(package), root) for package in packages)
    producers = (trace.get_current_span(parent).get_span_context() for parent in parents)
    links = [trace.Link(producer) for producer in producers if producer.is_valid]
    attributes: dict[str, str | int] = {
        **_attributes("process", queue, ""),
        "messaging.batch.message_count": len(packages),
    }
    del attributes["messaging.message.id"]
    with active.start_as_current_span(f"process {queue}", root, trace.SpanKind.CONSUMER, attributes, links):
        yield


def _carrier(package: proto.Package) -> dict[str, str]:
    return {
        key.removeprefix("wharf."): package.labels[key] for key in (TRACEPARENT, TRACESTATE) if key in package.labels
    }


def _attributes(operation: str, destination: str, id: str) -> dict[str, str]:
    return {
        "messaging.system": "wharf",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
        "messaging.message.id": id,
    }
