import json

import wharf

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def test_the_context_travels_without_opentelemetry(node, client, new_queue):
    queue, out = new_queue(), new_queue()
    worker = wharf.Worker(node.addr)

    @worker.handler(queue)
    def handle(package):
        package.add_child(out)
        client.submit(out)
        return package.traceparent

    labels = {"wharf.traceparent": PARENT, "wharf.tracestate": "a=b"}
    with worker.background():
        assert client.call(queue, labels=labels) == PARENT
        assert client.call(queue) is None
    assert [package.labels for package in client.list_packages(out)] == [labels, labels, {}, {}]


def test_the_context_passes_through_an_exec_worker(node, client, new_queue):
    queue, out = new_queue(), new_queue()
    labels = {"wharf.traceparent": PARENT, "wharf.tracestate": "a=b"}
    submitted = client.submit(queue, json.dumps({"queue": out}), labels=labels)
    client.seal_queue(queue)
    node.run("work", queue, "--exec", 'cat >"$WHARF_CHILDREN"; printf %s "$TRACEPARENT $TRACESTATE"')
    assert submitted.get().result_bytes.decode() == f"{PARENT} a=b"
    assert [child.labels for child in client.list_packages(out)] == [labels]


def test_the_context_of_wharf_work_is_inherited(client, queue, monkeypatch):
    monkeypatch.setenv("TRACEPARENT", PARENT)
    assert client.submit(queue).get().labels == {"wharf.traceparent": PARENT}


def test_each_attempt_is_a_span_linked_to_its_producer(node, client, new_queue, program):
    source = """
        import json, logging, os, wharf
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import SimpleSpanProcessor
        from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

        logging.disable()
        provider, spans = TracerProvider(), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(spans))
        trace.set_tracer_provider(provider)
        worker = wharf.Worker()

        @worker.handler(os.environ["QUEUE"])
        def handle(package):
            package.add_child(os.environ["OUT"])
            assert package.attempt == 2

        with worker.background():
            wharf.Client().call(os.environ["QUEUE"])
        print(json.dumps([json.loads(span.to_json()) for span in spans.get_finished_spans()]))
    """
    queue, out = new_queue(backoff={"initial": 0.01}), new_queue()
    traced = program(source, node.addr, QUEUE=queue, OUT=out)
    assert traced.wait() == 0
    failed, succeeded, producer = json.loads(traced.output.splitlines()[-1])
    assert (producer["kind"], failed["status"]["status_code"]) == ("SpanKind.PRODUCER", "ERROR")
    for attempt in (failed, succeeded):
        assert attempt["parent_id"] == attempt["links"][0]["context"]["span_id"] == producer["context"]["span_id"]
    [child] = client.list_packages(out)
    assert succeeded["context"]["span_id"][2:] in child.labels["wharf.traceparent"]


def test_the_context_does_not_affect_deduplication(client, queue, monkeypatch):
    client.submit(queue, "x", id="a")
    monkeypatch.setenv("TRACEPARENT", PARENT)
    assert client.submit(queue, "x", id="a").duplicate


def test_a_batch_is_one_span_linked_to_its_producers(node, client, queue, monkeypatch):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    first, _ = (client.submit(queue, labels={"wharf.traceparent": PARENT}) for _ in range(2))
    monkeypatch.setattr(trace, "get_tracer_provider", TracerProvider)
    worker = wharf.Worker(node.addr)

    @worker.batch_handler(queue, size=2, wait=3600)
    async def handle(_packages):
        return [[f"{link.context.span_id:x}" for link in trace.get_current_span().links], None]

    with worker.background():
        assert first.result() == [PARENT.split("-")[2]] * 2
