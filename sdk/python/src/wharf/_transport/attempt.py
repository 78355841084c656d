"""The outcome of one attempt of a unary call."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import grpc

from .._clock import monotonic

type Metadata = Sequence[tuple[str, str | bytes]]


class Attempt(ABC):
    """A call through grpcio, a call on the direct connection, or a share of a request. Reading it takes no lock."""

    def __init__(self, timeout: float) -> None:
        self.deadline = monotonic() + timeout
        self.is_void = False
        """The request was not applied, and the caller must send it again to learn its outcome."""
        self._code: grpc.StatusCode | None = None
        self._details, self._result = "", b""
        self._initial: Metadata = ()
        self._trailing: Metadata = ()

    @abstractmethod
    def wait(self, timeout: float) -> None: ...

    @abstractmethod
    async def wait_async(self, timeout: float) -> None: ...

    @abstractmethod
    def cancel(self) -> None:
        """Frees what the attempt holds. Call it also after a response."""

    def succeed(self, result: bytes, initial: Metadata) -> None:
        self._result, self._initial = result, initial
        self._code = grpc.StatusCode.OK

    def fail(self, code: grpc.StatusCode, details: str, trailing: Metadata = ()) -> None:
        if self._code is None:
            self._details, self._trailing = details, trailing
            self._code = code

    def void(self) -> None:
        self.is_void = True
        self.fail(grpc.StatusCode.ABORTED, "the request was not applied")

    def has_outcome(self) -> bool:
        return self._code is not None

    def done(self) -> bool:
        if self._code is None and monotonic() >= self.deadline:
            self.fail(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        return self._code is not None

    def within_deadline(self, timeout: float) -> float:
        return max(min(timeout, self.deadline - monotonic()), 0)

    def code(self) -> grpc.StatusCode | None:
        return self._code

    def details(self) -> str:
        return self._details

    def result(self) -> bytes:
        return self._result

    def initial_metadata(self) -> Metadata:
        return self._initial

    def trailing_metadata(self) -> Metadata:
        return self._trailing
