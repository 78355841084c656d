"""The SDK's HTTP/2 client and the `h2` library's read the same random frames, and must agree.

The test is the server, on the other end of a socket pair. It decides when the client reads, so it needs no clock.
"""

import base64
import random
import socket
import struct
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import accumulate

import grpc
import h2.config
import h2.connection
import h2.events
import h2.exceptions
import hpack
import pytest
from h2.settings import SettingCodes

from support import SEED
from wharf._transport import headers, http2

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, HAS_PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
DEFINED_FLAGS = {DATA: 0x9, HEADERS: 0x2D, SETTINGS: ACK, PING: ACK, CONTINUATION: END_HEADERS}
RESERVED_BIT, MAX_FRAME_BYTES, PREFACE_BYTES = 1 << 31, 16_384, 24
NO_DEADLINE = 86_400
REQUEST = headers.encode_request("http", "node", "/wharf.v1.PackageService/Submit", ())
OK = [(":status", "200"), ("content-type", "application/grpc")]


@dataclass
class Frame:
    kind: int
    flags: int
    stream: int
    payload: bytes = b""

    def __bytes__(self):
        return len(self.payload).to_bytes(3) + struct.pack(">BBI", self.kind, self.flags, self.stream) + self.payload


def parse(data):
    while data:
        end = 9 + int.from_bytes(data[:3])
        yield Frame(*struct.unpack_from(">BBI", data, 3), data[9:end])
        data = data[end:]


def serialize(frames):
    return b"".join(map(bytes, frames))


def settings(*pairs):
    return Frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *each) for each in pairs))


def block(*fields):
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*each) for each in fields])


def split(rng, data, most):
    """Into at most `most` parts, some of which can be empty."""
    cuts = sorted(rng.choices(range(len(data) + 1), k=rng.randrange(most)))
    return [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True)]


class Server:
    """Makes up valid frames."""

    def __init__(self, rng):
        self.rng, self.stream, self._encoder = rng, -1, hpack.Encoder()
        self._encoder.header_table_size = 0  # As the client demands. The first block announces it.

    def preface(self):
        return [self._settings(), Frame(SETTINGS, ACK, 0)]

    def response(self):
        """Returns groups of frames, between which any other frame may come."""
        rng = self.rng
        message = rng.randbytes(rng.choice([0, 1, 20, 20, 300, 70_000 if rng.random() < 0.2 else 5]))
        body = b"\0" + len(message).to_bytes(4) + message
        details = base64.b64encode(rng.randbytes(rng.randrange(9))).rstrip(b"=")
        error = [("grpc-status", "9"), ("grpc-message", "caf%C3%A9"), ("grpc-status-details-bin", details)]
        groups = [self._block([(":status", "103")]) for _ in range(rng.choice([0, 0, 0, 1, 2]))]
        match rng.choice(["success"] * 5 + ["error", "trailers only", "no trailers", "page", "reset"]):
            case "success":
                return [*groups, self._block(OK), *self._data(body), self._block([("grpc-status", "0")], END_STREAM)]
            case "error":
                return [*groups, self._block(OK), self._block(error, END_STREAM)]
            case "trailers only":
                return [*groups, self._block(OK + error, END_STREAM)]
            case "no trailers":
                return [*groups, self._block(OK), *self._data(body, END_STREAM)]
            case "page":
                return [*groups, self._block([(":status", "502")]), *self._data(b"<html>", END_STREAM)]
        groups += [self._block(OK), *self._data(body)]
        return [*groups[: rng.randrange(len(groups) + 1)], [Frame(RST_STREAM, 0, self.stream, bytes(3) + b"\2")]]

    def interleave(self, groups):
        """Adds frames that are no part of the response, and sets bits that a receiver must ignore."""
        rng, frames = self.rng, []
        for group in [*groups, []]:
            frames += [self._unrelated() for _ in range(rng.choice([0, 0, 1, 3]))] + group
        for frame in frames:
            if rng.random() < 0.1:
                frame.flags |= rng.randrange(256) & ~DEFINED_FLAGS.get(frame.kind, 0)
                frame.stream |= rng.choice([0, RESERVED_BIT])
        return frames

    def _unrelated(self):
        rng = self.rng
        increment, any_stream = rng.randint(1, 30_000).to_bytes(4), rng.randint(1, self.stream + 6)
        frames = [
            self._settings(),
            Frame(PING, rng.choice([0, 0, ACK]), 0, rng.randbytes(8)),
            Frame(WINDOW_UPDATE, 0, 0, increment),
            Frame(WINDOW_UPDATE, 0, rng.randrange(1, self.stream + 1, 2), increment),
            Frame(PRIORITY, 0, any_stream, bytes(4) + rng.randbytes(1)),
            Frame(rng.randrange(0x20, 256), 0, rng.choice([0, any_stream]), rng.randbytes(rng.randrange(20))),
        ]
        if self.stream > 1:
            frames.append(Frame(RST_STREAM, 0, rng.randrange(1, self.stream, 2), bytes(4)))
        return rng.choice(frames)

    def _settings(self):
        values = {
            SettingCodes.HEADER_TABLE_SIZE: [0, 4096, 65_536],
            SettingCodes.MAX_CONCURRENT_STREAMS: [0, 1, 1, 100],
            SettingCodes.INITIAL_WINDOW_SIZE: [0, 100, 20_000, 1 << 20],
            SettingCodes.MAX_FRAME_SIZE: [MAX_FRAME_BYTES, 1 << 20],
            0xF0: [7],
        }
        codes = self.rng.choices(list(values), k=self.rng.randrange(4))
        return settings(*((code, self.rng.choice(values[code])) for code in codes))

    def _block(self, fields, flags=0):
        rng = self.rng
        if rng.random() < 0.3:
            fields = [*fields, ("x-proxy", rng.randbytes(rng.choice([0, 3, 3, 100])).hex())]
        # With a table of size 0, a field that asks to be indexed is valid, and is not stored.
        block = b"\x20" * rng.choice([0, 0, 1, 2]) + b"".join(
            self._encoder.encode([(*field, rng.random() < 0.5)], huffman=rng.random() < 0.5) for field in fields
        )
        first, *rest = split(rng, block, rng.choice([1, 4]))
        if rng.random() < 0.3:
            flags, first = flags | HAS_PRIORITY, bytes(4) + rng.randbytes(1) + first
        frames = [self._padded(Frame(HEADERS, flags, self.stream, first))]
        frames += [Frame(CONTINUATION, 0, self.stream, each) for each in rest]
        frames[-1].flags |= END_HEADERS
        return frames

    def _data(self, body, flags=0):
        parts = [
            part[start : start + MAX_FRAME_BYTES]
            for part in split(self.rng, body, 4)
            for start in range(0, len(part) or 1, MAX_FRAME_BYTES)
        ]
        frames = [self._padded(Frame(DATA, 0, self.stream, each)) for each in parts]
        frames[-1].flags |= flags
        return [[each] for each in frames]

    def _padded(self, frame):
        size = self.rng.choice([0, 1, 7, 255])
        if self.rng.random() < 0.6 or len(frame.payload) + size >= MAX_FRAME_BYTES:
            return frame
        return replace(frame, flags=frame.flags | PADDED, payload=bytes([size]) + frame.payload + bytes(size))


class Reference:
    """The `h2` client, with the settings of the SDK's."""

    def __init__(self, preface):
        config = h2.config.H2Configuration(validate_inbound_headers=False, normalize_inbound_headers=False)
        self.http = h2.connection.H2Connection(config)
        self.http.initiate_connection()
        chosen, window = parse(preface[PREFACE_BYTES:])
        self.http.update_settings(dict(struct.iter_unpack(">HI", chosen.payload)))
        self.http.increment_flow_control_window(int.from_bytes(window.payload))
        self.rejects, self._stream = False, -1

    def largest_body(self):
        limits = self.http.remote_settings
        return limits.max_concurrent_streams and min(self.http.outbound_flow_control_window, limits.initial_window_size)

    def request(self, stream, body):
        self.call, self._stream = http2.Call(None, NO_DEADLINE, None), stream
        self.http.send_headers(stream, hpack.Decoder().decode(REQUEST))
        for start in range(0, len(body), MAX_FRAME_BYTES):
            self.http.send_data(stream, body[start : start + MAX_FRAME_BYTES])
        self.http.end_stream(stream)

    def receive(self, data):
        """Stops at the first error. `h2` returns no events with one, so it gets one frame at a time."""
        while data and not self.rejects:
            end = 9 + int.from_bytes(data[:3])
            try:
                for event in self.http.receive_data(data[:end]):
                    self._on_event(event)
            # `h2` has no handler for ORIGIN frames, and the ValueError is that of invalid Base64.
            except h2.exceptions.ProtocolError, KeyError, ValueError:
                self.rejects = True
            data = data[end:]

    def _on_event(self, event):
        if isinstance(event, h2.events.ConnectionTerminated):
            self.rejects = True
        if getattr(event, "stream_id", None) != self._stream or self.call.has_outcome():
            return
        call = self.call
        fields = {name.decode("latin-1"): value.decode("latin-1") for name, value in getattr(event, "headers", ())}
        match event:
            case h2.events.ResponseReceived():
                call.headers = fields
                if event.stream_ended or headers.is_error_page(fields):
                    headers.conclude(call, fields, b"", fields)
            case h2.events.DataReceived():
                call.body += event.data
            case h2.events.TrailersReceived() | h2.events.StreamEnded():
                headers.conclude(call, call.headers, bytes(call.body), fields)
            case h2.events.StreamReset(remote_reset=True):
                call.fail(grpc.StatusCode.UNAVAILABLE, f"Received RST_STREAM with error code {event.error_code:d}")
            case h2.events.StreamReset():
                self.rejects = True


class Pair:
    """Both clients, after the server's preface."""

    def __init__(self, rng, near, far):
        far.setblocking(False)
        self.rng, self.far, self.written = rng, far, b""
        self.server, self.connection = Server(rng), http2.Connection(near, None)
        self.run()
        self.reference, self.written = Reference(self.written), b""
        self.send(serialize(self.server.preface()))

    def run(self):
        """Lets the SDK's client read and write until it has nothing to do."""
        while True:
            has_read, written = self.connection.exchange(0), b""
            with suppress(BlockingIOError):
                written = self.far.recv(1 << 20)
            self.written += written
            if not (has_read or written):
                return

    def send(self, data, is_for_reference=True):
        if is_for_reference:
            self.reference.receive(data)
        is_bytewise = len(data) < 300 and self.rng.random() < 0.1
        for part in [bytes([each]) for each in data] if is_bytewise else split(self.rng, data, self.rng.choice([1, 9])):
            with suppress(BrokenPipeError):
                self.far.sendall(part)
            self.run()

    def start(self, size):
        """Returns None if the SDK's client declines a body of this size."""
        message = bytes(size - 5)
        if call := self.connection.start(REQUEST, message, NO_DEADLINE, self):
            self.server.stream += 2
            self.reference.request(self.server.stream, b"\0" + len(message).to_bytes(4) + message)
            self.run()
        return call

    def start_small(self):
        self.send(bytes(settings((SettingCodes.MAX_CONCURRENT_STREAMS, 1), (SettingCodes.INITIAL_WINDOW_SIZE, 99))))
        self.send(bytes(Frame(WINDOW_UPDATE, 0, 0, (5).to_bytes(4))))
        return self.start(5)

    def start_second(self):
        """Only `h2` insists that the first header block announces the size of the table, so that one is intact."""
        first = self.start_small()
        self.send(bytes(Frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x20" + block(*OK, ("grpc-status", "5")))))
        first.cancel()
        return self.start_small()


@contextmanager
def connected(seed):
    near, far = socket.socketpair()
    with near, far:
        try:
            yield Pair(random.Random(f"{SEED} {seed}"), near, far)
        except BaseException as error:
            error.add_note(f"case {seed}; repeat it with WHARF_SEED={SEED} sdk/python/check tests/test_http2.py")
            raise


def outcome(call):
    return call.code(), call.details(), call.result(), list(call.initial_metadata()), list(call.trailing_metadata())


def acknowledgements(data):
    return [each for each in parse(data) if each.kind in (SETTINGS, PING) and each.flags & ACK]


def test_valid_frames_give_the_same_responses():
    for seed in range(120):
        with connected(seed) as pair:
            received = [0]
            for _ in range(4):
                largest = pair.reference.largest_body()
                size = max(5, min(pair.rng.choice([5, 50, largest, largest + 1]), 100_000))
                call = pair.start(size)
                assert (call is not None) == (size <= largest)
                call = call or pair.start_small()
                frames = pair.server.interleave(pair.server.response())
                pair.send(serialize(frames))
                assert not pair.reference.rejects and pair.reference.call.has_outcome()
                assert outcome(call) == outcome(pair.reference.call)
                call.cancel()
                received += [len(each.payload) for each in frames if each.kind == DATA]
                assert pair.connection.is_open != call.details().startswith("Received RST_STREAM")
                if not pair.connection.is_open:
                    break
            expected = pair.reference.http.data_to_send()[PREFACE_BYTES:]
            assert acknowledgements(pair.written) == acknowledgements(expected)
            refilled = sum(int.from_bytes(each.payload) for each in parse(pair.written) if each.kind == WINDOW_UPDATE)
            assert refilled in accumulate(received) and sum(received) - refilled < http2.DEFAULT_WINDOW


@pytest.mark.parametrize("is_included", [True, False])
def test_a_goaway_ends_only_a_call_that_it_excludes(is_included):
    """`h2` reads nothing after a GOAWAY, so it gets the response without one."""
    for seed in range(20):
        with connected(seed) as pair:
            call, groups = pair.start_small(), pair.server.response()
            cut = pair.rng.randrange(len(groups)) if is_included else 0
            last_stream = pair.rng.choice([1, http2.LAST_STREAM]) if is_included else 0
            pair.send(serialize(pair.server.interleave(groups[:cut])))
            pair.send(bytes(Frame(GOAWAY, 0, 0, last_stream.to_bytes(4) + bytes(4) + b"why")), is_for_reference=False)
            if is_included:
                pair.send(serialize(pair.server.interleave(groups[cut:])))
                assert outcome(call) == outcome(pair.reference.call)
            assert (call.has_outcome(), call.is_void, pair.connection.is_open) == (True, not is_included, False)


ENDED, TRAILERS = END_HEADERS | END_STREAM, block(("grpc-status", "0"))
START, UNFINISHED = Frame(HEADERS, END_HEADERS, 3, block(*OK)), Frame(HEADERS, 0, 3, block(*OK))
DAMAGE = {
    "a frame that is too long": [START, Frame(DATA, 0, 3, bytes(MAX_FRAME_BYTES + 1))],
    "too much padding in DATA": [START, Frame(DATA, PADDED, 3, b"\3ab")],
    "too much padding in HEADERS": [Frame(HEADERS, END_HEADERS | PADDED, 3, b"\3\x88\x88")],
    "padding without a length": [START, Frame(DATA, PADDED, 3)],
    "HEADERS without their priority": [Frame(HEADERS, HAS_PRIORITY, 3, bytes(4))],
    "DATA before HEADERS": [Frame(DATA, 0, 3, b"x")],
    **{f"type {kind} on stream 0": [Frame(kind, 0, 0, bytes(5 if kind == PRIORITY else 4))] for kind in range(4)},
    **{f"type {kind} on a stream": [Frame(kind, 0, 3, bytes(0 if kind == SETTINGS else 8))] for kind in (4, 6, 7)},
    **{f"type {kind} with 7 bytes": [Frame(kind, 0, 3 if kind < 4 else 0, b"\1" * 7)] for kind in (2, 3, 4, 6, 7, 8)},
    **{f"HEADERS on stream {stream}": [replace(START, stream=stream)] for stream in (1, 5)},
    "DATA on an unopened stream": [START, Frame(DATA, 0, 5, b"x")],
    "WINDOW_UPDATE on an unopened stream": [Frame(WINDOW_UPDATE, 0, 5, b"\0\0\0\1")],
    "a window that grows by 0": [Frame(WINDOW_UPDATE, 0, 0, bytes(4))],
    "a window that overflows": [Frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff")],
    "an initial window that overflows": [settings((SettingCodes.INITIAL_WINDOW_SIZE, 1 << 31))],
    "an acknowledgement with settings": [replace(settings((1, 0)), flags=ACK)],
    "a push": [Frame(PUSH_PROMISE, END_HEADERS, 3, (2).to_bytes(4) + block((":method", "GET")))],
    "CONTINUATION without HEADERS": [START, Frame(CONTINUATION, END_HEADERS, 3, TRAILERS)],
    "CONTINUATION on another stream": [UNFINISHED, Frame(CONTINUATION, END_HEADERS, 1)],
    "PING inside a header block": [UNFINISHED, Frame(PING, 0, 0, bytes(8))],
    "an unknown frame inside a header block": [UNFINISHED, Frame(0xEE, 0, 3)],
    "a header block that is too long": [UNFINISHED, *[Frame(CONTINUATION, 0, 3, b"\x88" * 1000)] * 70],
    "trailers that do not end the stream": [START, Frame(HEADERS, END_HEADERS, 3, TRAILERS)],
    "an interim response that ends the stream": [Frame(HEADERS, ENDED, 3, block((":status", "103")))],
    "an index outside the table": [Frame(HEADERS, END_HEADERS, 3, b"\xbe")],
    "a table above the client's limit": [Frame(HEADERS, END_HEADERS, 3, b"\x21" + block(*OK))],
    "a truncated field": [Frame(HEADERS, END_HEADERS, 3, block(*OK)[:-1])],
    "invalid Huffman code": [Frame(HEADERS, END_HEADERS, 3, b"\x08\x84\xff\xff\xff\xff")],
    "details that are not Base64": [Frame(HEADERS, ENDED, 3, block(*OK, ("grpc-status", "2"), ("a-bin", b"\xffA")))],
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_violation_fails_the_call_and_closes_the_connection_at_once(damage):
    for seed in range(3):
        with connected(f"{damage} {seed}") as pair:
            call = pair.start_second()
            pair.send(serialize(pair.server.interleave([]) + DAMAGE[damage]))
            assert pair.reference.rejects
            assert (call.code(), pair.connection.is_open) == (grpc.StatusCode.UNAVAILABLE, False)
            assert call.details().startswith("invalid HTTP/2")


def damaged(rng, frames):
    frames, at = list(frames), rng.randrange(len(frames))
    match rng.randrange(6):
        case 0:
            del frames[at]
        case 1:
            frames.insert(rng.randrange(len(frames)), frames[at])
        case 2:
            frames.insert(rng.randrange(len(frames)), frames.pop(at))
        case 3:
            return (data := serialize(frames))[: rng.randrange(len(data))]
        case _:  # The header and the first bytes of a frame have most of its structure.
            frames[at] = data = bytearray(bytes(frames[at]))
            data[rng.randrange(min(len(data), 20))] ^= 1 << rng.randrange(8)
    return serialize(frames)


def test_random_damage_gives_no_wrong_response_and_no_hang():
    """The SDK's client may close where `h2` is lenient, and may ignore damage to what it does not use."""
    verdicts = set()
    for seed in range(400):
        with connected(seed) as pair, connected(seed) as intact:
            call, original = pair.start_second(), intact.start_second()
            frames = pair.server.interleave(pair.server.response())
            intact.send(serialize(frames))
            pair.send(damaged(pair.rng, frames))
            reference = pair.reference
            if not pair.connection.is_open and call.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED):
                verdicts.add("closed")
            elif reference.rejects and not reference.call.has_outcome():
                # After a wrong length, the client can take the rest for a frame of an extension that only `h2` knows.
                assert not call.has_outcome() or outcome(call) == outcome(original)
            else:
                verdicts.add("answered" if call.has_outcome() else "incomplete")
                assert outcome(call) == outcome(reference.call)
            pair.far.shutdown(socket.SHUT_WR)
            pair.run()
            assert call.has_outcome() and not pair.connection.is_open
    assert verdicts == {"closed", "answered", "incomplete"}
