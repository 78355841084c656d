"""A gRPC client for every RPC in proto/wharf/v1, built by reflection. It never retries or follows a redirect."""

import queue
import runpy
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import any_pb2, descriptor_pool, duration_pb2, empty_pb2, field_mask_pb2, timestamp_pb2
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.text_format import MessageToString

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT = 20
POOL = descriptor_pool.DescriptorPool()

Fields = dict[str, Any]


def compile_methods() -> dict[str, MethodDescriptor]:
    for module in (any_pb2, duration_pb2, empty_pb2, field_mask_pb2, timestamp_pb2):
        POOL.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
    compile_protos = runpy.run_path(str(ROOT / "sdk/python/tools/generate.py"))["compile_protos"]
    files = [POOL.AddSerializedFile(file.SerializeToString()) for file in compile_protos(ROOT / "proto").file]
    methods = [method for file in files for service in file.services_by_name.values() for method in service.methods]
    assert len({method.name for method in methods}) == len(methods), "two services have an RPC of the same name"
    return {method.name: method for method in methods}


METHODS = compile_methods()
Status = GetMessageClass(POOL.FindMessageTypeByName("google.rpc.Status"))


def is_map(field: FieldDescriptor) -> bool:
    return bool(field.message_type and field.message_type.GetOptions().map_entry)


def show(message: Message) -> str:
    return MessageToString(message, as_one_line=True, descriptor_pool=POOL)


def walk(message: Message) -> Iterator[Any]:
    """Yields a message and all messages in it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type and not is_map(field):
            for item in value if field.is_repeated else [value]:
                yield from walk(item)


def status_of(error: Any) -> Message:
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    return Status(code=error.code().value[0], message=error.details(), details=Status.FromString(details).details)


class Client:
    """Makes calls as one principal. A failed call returns its `Status` as the response."""

    def __init__(self, channel: grpc.Channel, token: str) -> None:
        self.channel = channel
        self.token = token
        self.metadata = [("authorization", f"Bearer {token}")] if token else []

    def stub(self, name: str, shape: str) -> Any:
        method = METHODS[name]
        path = f"/{method.containing_service.full_name}/{name}"
        return getattr(self.channel, shape)(path, response_deserializer=GetMessageClass(method.output_type).FromString)

    def call(self, method: str, /, **fields: Any) -> Any:
        try:
            return self.stub(method, "unary_unary")(encode(method, fields), metadata=self.metadata, timeout=TIMEOUT)
        except grpc.RpcError as error:
            return status_of(error)

    def require(self, method: str, /, **fields: Any) -> Any:
        response = self.call(method, **fields)
        assert not isinstance(response, Status), f"{method} failed: {show(response)}"
        return response


def encode(method: str, fields: Fields) -> bytes:
    return GetMessageClass(METHODS[method].input_type)(**fields).SerializeToString()


class Stream:
    """A call of any shape whose responses are collected in the background."""

    def __init__(self, client: Client, method: str, request: Fields) -> None:
        self.method = method
        self.request = request
        self.responses: list[Any] = []
        self.ended = False
        self.changed = threading.Condition()
        self.outbox: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self.send(request)
        if not METHODS[method].client_streaming:
            self.outbox.put(None)
        self.call = client.stub(method, "stream_stream")(iter(self.outbox.get, None), metadata=client.metadata)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        try:
            for response in self.call:
                with self.changed:
                    self.responses.append(response)
                    self.changed.notify_all()
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.CANCELLED:
                self.responses.append(status_of(error))
        with self.changed:
            self.ended = True
            self.changed.notify_all()

    def send(self, request: Fields) -> None:
        self.outbox.put(encode(self.method, request))

    def wait(self, condition: Callable[[list[Any]], object] = bool, timeout: float = TIMEOUT) -> None:
        """Waits until the responses meet the condition, the call ends, or the timeout passes."""
        with self.changed:
            self.changed.wait_for(lambda: self.ended or condition(self.responses), timeout)

    def close(self, grace: float = 0) -> None:
        self.outbox.put(None)
        self.wait(lambda _: False, grace)
        self.call.cancel()
        self.wait(lambda _: False)
