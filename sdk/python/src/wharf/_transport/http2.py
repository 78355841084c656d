"""A minimal HTTP/2 client (RFC 9113) for unary gRPC calls, one at a time, on the caller's thread.

It never waits for flow control: it declines a request that does not fit the peer's windows. It never resets a stream
either: a call that ends without its response, for whatever reason, closes the connection. So does an invalid frame,
because it may have been the one that the call is waiting for.
"""

import binascii
import select
import socket
import ssl
import struct
from typing import NoReturn

import grpc
from hpack import HPACKError

from . import headers
from .attempt import Attempt
from .interrupts import is_from_handler
from .tls import NO_SIGPIPE, READ_BYTES, Tls

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, HAS_PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE = 1, 2, 3, 4

MAX_FRAME_BYTES = 16_384
"""The size that every peer must accept."""
DEFAULT_WINDOW = 65_535
RECEIVE_WINDOW = 16 << 20
"""A stream's window is never refilled, so this is also the limit of a response."""
MAX_UNSENT_BYTES = 1 << 20
LAST_STREAM = MAX_WINDOW = 2**31 - 1

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEAD = struct.Struct(">IBI")  # The length and type, the flags, and the stream.
_SETTING = struct.Struct(">HI")
_LENGTHS = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}


class _ProtocolError(Exception):
    pass


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def _number(payload: bytes) -> int:
    return int.from_bytes(payload[:4]) & LAST_STREAM


def _content(flags: int, payload: bytes, start: int = 0) -> bytes:
    """Removes the padding, and the first `start` bytes of what it encloses."""
    end = len(payload)
    if flags & PADDED:
        start, end = start + 1, end - int.from_bytes(payload[:1])
    if start > end:
        raise _ProtocolError("a frame is too short for its padding or priority")
    return payload[start:end]


class Call(Attempt):
    """Holds its connection until `cancel`, which must also follow a response."""

    def __init__(self, connection: Connection, timeout: float, holder: object) -> None:
        super().__init__(timeout)
        self.headers: headers.Headers | None = None
        self.body = bytearray()
        self.has_ended = False
        """The peer has ended the stream, so the connection can carry another."""
        self._connection, self._holder = connection, holder

    def wait(self, timeout: float) -> None:
        self._connection.exchange(self.within_deadline(timeout))

    async def wait_async(self, timeout: float) -> NoReturn:
        raise NotImplementedError("it would block the event loop")

    def cancel(self) -> None:
        self._connection.release(self._holder)


class Connection:
    """Safe to use from several threads. The last reference closes the socket, when no thread can be using it."""

    def __init__(self, channel: socket.socket, tls: Tls | None) -> None:
        self._socket, self._tls = channel, tls
        self.is_open = True
        """Whether further calls can start."""
        self._holder: dict[None, object] = {}
        self._call: Call | None = None
        self._stream = -1
        self._window = self._stream_window = DEFAULT_WINDOW
        self._max_streams = 1
        self._consumed = 0
        self._received = b""
        self._block: bytes | None = None
        """The start of a header block whose next fragment must be the next frame."""
        self._block_flags = 0
        self._poll = select.poll()
        self._poll.register(channel, select.POLLIN)
        channel.setblocking(False)
        settings = {HEADER_TABLE_SIZE: 0, ENABLE_PUSH: 0, INITIAL_WINDOW_SIZE: RECEIVE_WINDOW}
        self._unsent = bytearray()
        self._queue(_PREFACE)
        self._queue(_frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*each) for each in settings.items())))
        self._queue(_frame(WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW.to_bytes(4)))

    def __del__(self) -> None:
        self._socket.close()

    def start(self, block: bytes, message: bytes, timeout: float, holder: object) -> Call | None:
        """Returns None, and sends nothing, if the connection is busy or closed or the request does not fit.

        After any exception, here or during the call, the caller must call `release` with the same `holder`.
        """
        if not self._hold(holder):
            return None
        self._catch_up()
        block += headers.encode_timeout(timeout)
        body = b"\0" + len(message).to_bytes(4) + message
        fits = len(block) <= MAX_FRAME_BYTES and len(body) <= min(self._window, self._stream_window)
        if self.is_open and self._max_streams and fits:
            self._add_request(block, body)
            call = self._call = Call(self, timeout, holder)
            return call
        self._holder.clear()
        return None

    def release(self, holder: object) -> None:
        """Does nothing unless `holder` has the connection."""
        if self._holder.get(None) is not holder:
            return
        if not (self._call and self._call.has_ended) or self._unsent or self._stream == LAST_STREAM:
            self.close()
        self._call = None
        self._holder.clear()

    def is_held(self) -> bool:
        return bool(self._holder)

    def keep_alive(self) -> None:
        """Answers the peer's pings, unless a call is doing that."""
        if self._hold(object()):
            self._catch_up()
            self._holder.clear()

    def close(self) -> None:
        """A call in progress fails."""
        self.is_open = False
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError as error:
            if is_from_handler(error):
                raise

    def exchange(self, timeout: float) -> bool:
        """Writes what it can, and reads once. Returns whether anything has arrived within the timeout.

        An exception of a signal handler passes through, even if it is an `OSError` such as `TimeoutError`.
        """
        if self._unsent:
            self._write()
        if not self._poll.poll(1000 * timeout):
            return False
        try:
            data = self._socket.recv(READ_BYTES)
        except OSError as error:
            if is_from_handler(error):
                raise
            return not isinstance(error, BlockingIOError) and self._break(error)
        if not data:
            return self._break("the connection was closed")
        try:
            self._read_frames(self._tls.decrypt(data) if self._tls else data)
        except ssl.SSLError as error:
            return self._break(f"invalid TLS: {error}")
        except (_ProtocolError, HPACKError, binascii.Error, struct.error) as error:
            return self._break(f"invalid HTTP/2: {error}")
        if self._tls and self._tls.is_closed:
            return self._break("the connection was closed")
        if self._unsent:
            self._write()
        return True

    def _hold(self, holder: object) -> bool:
        """Acquires the connection and records its holder in one step, which a signal handler cannot split."""
        return self._holder.setdefault(None, holder) is holder

    def _catch_up(self) -> None:
        while self.is_open and self.exchange(0):
            pass

    def _break(self, cause: object) -> bool:
        self.close()
        if self._call is not None:
            self._call.fail(grpc.StatusCode.UNAVAILABLE, str(cause))
        return False

    def _add_request(self, block: bytes, body: bytes) -> None:
        self._stream += 2
        self._window -= len(body)
        frames = [_frame(HEADERS, END_HEADERS, self._stream, block)]
        for start in range(0, len(body), MAX_FRAME_BYTES):
            end = start + MAX_FRAME_BYTES
            frames.append(_frame(DATA, END_STREAM if end >= len(body) else 0, self._stream, body[start:end]))
        self._queue(b"".join(frames))

    def _queue(self, data: bytes) -> None:
        self._unsent += self._tls.encrypt(data) if self._tls else data

    def _write(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent, NO_SIGPIPE)]
        except OSError as error:
            if is_from_handler(error):
                raise
            if not isinstance(error, BlockingIOError):
                self._unsent.clear()  # The peer may have answered before it closed, so reading decides the outcome.
                self.is_open = False
        self._poll.modify(self._socket, select.POLLIN | select.POLLOUT if self._unsent else select.POLLIN)

    def _read_frames(self, data: bytes) -> None:
        data, start = self._received + data, 0
        while len(data) - start >= _HEAD.size:
            first, flags, stream = _HEAD.unpack_from(data, start)
            length, kind, stream = first >> 8, first & 0xFF, stream & LAST_STREAM
            if length > MAX_FRAME_BYTES or length != _LENGTHS.get(kind, length):
                raise _ProtocolError(f"a frame of type {kind} has {length:,} bytes")
            if (end := start + _HEAD.size + length) > len(data):
                break
            if not self._is_expected(kind, stream):
                raise _ProtocolError(f"unexpected frame of type {kind} on stream {stream}")
            if stream:
                self._on_stream_frame(kind, flags, stream, data[end - length : end])
            else:
                self._on_connection_frame(kind, flags, data[end - length : end])
            start = end
        self._received = data[start:]
        if len(self._unsent) > MAX_UNSENT_BYTES:
            raise _ProtocolError("the peer does not read its acknowledgements")

    def _is_expected(self, kind: int, stream: int) -> bool:
        if self._block is not None:
            return kind == CONTINUATION and stream == self._stream
        if kind in (DATA, HEADERS):
            if (call := self._call) is None or call.has_ended or stream != self._stream:
                return False
            return kind == HEADERS or call.headers is not None
        if kind in (SETTINGS, PING, GOAWAY):
            return stream == 0
        if kind in (RST_STREAM, WINDOW_UPDATE):  # These may follow the end of their stream.
            return (stream % 2 == 1 and stream <= self._stream) or (stream == 0 and kind == WINDOW_UPDATE)
        return stream != 0 if kind == PRIORITY else kind not in (CONTINUATION, PUSH_PROMISE)

    def _on_connection_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE:
            if not 0 < _number(payload) <= MAX_WINDOW - self._window:
                raise _ProtocolError(f"a window of {self._window:,} bytes cannot grow by {_number(payload):,}")
            self._window += _number(payload)
        elif kind == PING and not flags & ACK:
            self._queue(_frame(PING, ACK, 0, payload))
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == GOAWAY:
            if len(payload) < 8:
                raise _ProtocolError("a GOAWAY frame is too short")
            self.is_open = False
            if self._call is not None and not self._call.has_outcome() and _number(payload) < self._stream:
                self._call.void()

    def _on_settings(self, flags: int, payload: bytes) -> None:
        settings = dict(_SETTING.iter_unpack(payload))
        if (flags & ACK and settings) or settings.get(INITIAL_WINDOW_SIZE, 0) > MAX_WINDOW:
            raise _ProtocolError("a SETTINGS frame is invalid")
        if not flags & ACK:
            self._stream_window = settings.get(INITIAL_WINDOW_SIZE, self._stream_window)
            self._max_streams = settings.get(MAX_CONCURRENT_STREAMS, self._max_streams)
            self._queue(_frame(SETTINGS, ACK, 0))

    def _on_stream_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if (call := self._call) is None or stream != self._stream:
            return
        if kind == DATA:
            self._consume(len(payload))
            call.body += _content(flags, payload)
            if len(call.body) > RECEIVE_WINDOW:
                raise _ProtocolError("a response exceeds its window")
            if flags & END_STREAM:
                self._end(call, {})
        elif kind == HEADERS:
            self._block_flags = flags
            self._on_block(call, flags, _content(flags, payload, 5 if flags & HAS_PRIORITY else 0))
        elif kind == CONTINUATION:
            self._on_block(call, flags, (self._block or b"") + payload)
        elif kind == RST_STREAM:
            call.fail(grpc.StatusCode.UNAVAILABLE, f"Received RST_STREAM with error code {_number(payload)}")

    def _consume(self, size: int) -> None:
        self._consumed += size
        if self._consumed >= DEFAULT_WINDOW:
            self._queue(_frame(WINDOW_UPDATE, 0, 0, self._consumed.to_bytes(4)))
            self._consumed = 0

    def _on_block(self, call: Call, flags: int, block: bytes) -> None:
        if len(block) > headers.MAX_HEADER_BYTES:
            raise _ProtocolError("the headers are too large")
        self._block = None if flags & END_HEADERS else block
        if self._block is not None:
            return
        fields, is_last = headers.decode(block), self._block_flags & END_STREAM
        if call.headers is not None:
            if not is_last:
                raise _ProtocolError("the trailers do not end the stream")
        elif not fields.get(":status", "").startswith("1"):
            call.headers = fields
        elif is_last:
            raise _ProtocolError("an interim response ends the stream")
        if is_last:
            self._end(call, fields)
        elif call.headers is not None and headers.is_error_page(fields):
            headers.conclude(call, fields, b"", {})

    def _end(self, call: Call, trailers: headers.Headers) -> None:
        if not call.has_outcome():
            headers.conclude(call, call.headers or {}, bytes(call.body), trailers)
        call.has_ended = True
