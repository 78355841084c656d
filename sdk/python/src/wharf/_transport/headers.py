"""The HTTP/2 header blocks of gRPC calls. Neither side uses HPACK's dynamic table, so that blocks can be cached."""

import base64
import math
from functools import lru_cache
from urllib.parse import unquote

import grpc
import hpack

from .._version import __version__
from .attempt import Attempt, Metadata

USER_AGENT = f"wharf-python/{__version__}"
MAX_HEADER_BYTES = 64 << 10

_NO_DYNAMIC_TABLE = b"\x20"
_TIMEOUT_IN_MILLISECONDS = b"\x00\x0cgrpc-timeout\x09%08dm"  # A literal name and value, each after its length.
_CODES = {str(code.value[0]): code for code in grpc.StatusCode}
_CODES_OF_HTTP = {
    "400": grpc.StatusCode.INTERNAL,
    "401": grpc.StatusCode.UNAUTHENTICATED,
    "403": grpc.StatusCode.PERMISSION_DENIED,
    "404": grpc.StatusCode.UNIMPLEMENTED,
}

type Headers = dict[str, str]


def encode_request(scheme: str, address: str, method: str, metadata: Metadata) -> bytes:
    """Returns the part of a header block that is the same for every call."""
    fields = [
        (":method", "POST"),
        (":scheme", scheme),
        (":path", method),
        (":authority", address),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("user-agent", USER_AGENT),
        *metadata,
    ]
    return _NO_DYNAMIC_TABLE + hpack.Encoder().encode(
        [hpack.NeverIndexedHeaderTuple(*field) for field in fields], huffman=False
    )


def encode_timeout(seconds: float) -> bytes:
    return _TIMEOUT_IN_MILLISECONDS % math.ceil(1000 * seconds)


@lru_cache(16)
def decode(block: bytes) -> Headers:
    """The result is shared, and must not be changed. Raises `HPACKError`."""
    decoder = hpack.Decoder(MAX_HEADER_BYTES)
    decoder.header_table_size = decoder.max_allowed_table_size = 0
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in decoder.decode(block, raw=True)}


def is_error_page(headers: Headers) -> bool:
    return headers.get(":status") != "200" and "grpc-status" not in headers


def conclude(attempt: Attempt, headers: Headers, body: bytes, trailers: Headers) -> None:
    """Gives the attempt the outcome of a complete response, in the words of grpcio, which `status` recognizes."""
    if is_error_page(headers):
        http = headers.get(":status", "0")
        attempt.fail(_CODES_OF_HTTP.get(http, grpc.StatusCode.UNKNOWN), f"Received http2 header with status: {http}")
    elif "grpc-status" not in trailers:
        attempt.fail(grpc.StatusCode.UNKNOWN, "Stream removed without a gRPC status")
    elif trailers["grpc-status"] != "0":
        code = _CODES.get(trailers["grpc-status"], grpc.StatusCode.UNKNOWN)
        attempt.fail(code, unquote(trailers.get("grpc-message", "")), _with_binary_values(trailers))
    elif len(body) >= 5 and body[0] == 0 and int.from_bytes(body[1:5]) == len(body) - 5:
        attempt.succeed(body[5:], tuple(headers.items()))
    else:
        attempt.fail(grpc.StatusCode.INTERNAL, "the response is not one uncompressed message")


def _with_binary_values(headers: Headers) -> Metadata:
    """gRPC may leave out the padding of Base64. Raises `binascii.Error`."""
    return [
        (key, base64.b64decode(value.encode("latin-1") + b"==") if key.endswith("-bin") else value)
        for key, value in headers.items()
    ]
