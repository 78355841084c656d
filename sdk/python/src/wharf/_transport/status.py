"""Turns gRPC statuses into typed errors, and decides which of them are worth retrying."""

import re
from contextlib import suppress
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from .. import errors, proto
from ..errors import Error

_CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}
_CODE_NUMBERS = {name: number for number, name in _CODE_NAMES.items()}
_MAYBE_APPLIED = {"CANCELLED", "DATA_LOSS", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE", "UNKNOWN"}
NEVER_SENT = ("UNREACHABLE", "TLS_FAILED")
_NOT_APPLIED = {"NO_LEADER", "OVERLOADED", "SHUTTING_DOWN", "VERSION_TOO_LOW", "WRONG_CLUSTER"}

# grpcio reports these conditions only in the text of the error.
_NOT_CONNECTED = re.compile(r"failed to connect to all addresses|DNS resolution failed|errors resolving", re.I)
_TLS_FAILURE = re.compile(
    r"CERTIFICATE_VERIFY_FAILED|WRONG_VERSION_NUMBER|Peer name|verification (check )?failed", re.I
)
_TLS_REFUSALS = {
    "NO_COMMON_SIGNATURE_ALGORITHMS": "grpcio cannot use this type of key (WHARF_KEY); use RSA or ECDSA, not Ed25519",
    "ALERT_HANDSHAKE_FAILURE": "no algorithm in common; grpcio needs a node with an RSA or ECDSA key, not Ed25519",
    # In TLS 1.3, the node's alert arrives after the client's side of the handshake, and grpcio does not decode it.
    "TSI_DATA_CORRUPTED": "the node probably refused the client certificate (WHARF_CERT); check its CA and expiry",
}
_HTTP_STATUS = re.compile(r"http2 header with status: (\d+)")
_PROXY_PAGE = "a proxy returned HTTP"
_KEEPALIVE = re.compile(r"(ping|keepalive|watchdog) timeout")
_HANDSHAKE_TIMEOUT = re.compile(r"Handshake \w+ failed \(Endpoint closing|timed out before receiving SETTINGS")
_STREAM_RESET = re.compile(r"RST_STREAM|GOAWAY|Stream removed|too_many_pings")


def from_status(status: proto.Status) -> Error:
    """Converts a status that is part of a response or of a call's trailers."""
    code, reason = _CODE_NAMES.get(status.code, "UNKNOWN"), ""
    details: dict[str, Any] = {}
    for detail in status.details:
        match detail.type_url.rpartition("/")[2]:
            case "google.rpc.ErrorInfo":
                info = proto.ErrorInfo.FromString(detail.value)
                reason, details["metadata"] = info.reason, info.metadata
            case "google.rpc.RetryInfo":
                details["retry_after"] = proto.RetryInfo.FromString(detail.value).retry_delay.ToMilliseconds() / 1000
            case "google.rpc.BadRequest":
                violations = proto.BadRequest.FromString(detail.value).field_violations
                details["violations"] = [(violation.field, violation.description) for violation in violations]
    unknown = code in _MAYBE_APPLIED and reason not in _NOT_APPLIED and reason not in NEVER_SENT
    return errors._create(code, reason, status.message or code, outcome_unknown=unknown, **details)


def to_status(error: Error) -> proto.Status:
    """The inverse of `from_status`, for passing an error to another process."""
    status = proto.Status(code=_CODE_NUMBERS[error.code], message=error.message)
    violations = [{"field": field, "description": problem} for field, problem in error.violations]
    for detail in (
        proto.ErrorInfo(reason=error.reason, metadata=error.metadata),
        proto.BadRequest(field_violations=violations),
    ):
        status.details.add(type_url=f"/{detail.DESCRIPTOR.full_name}", value=detail.SerializeToString())
    return status


def rename_field(status: proto.Status, old: str, new: str) -> None:
    """Changes a field's path wherever the status names it."""
    status.message = status.message.replace(old, new)
    for detail in status.details:
        if detail.type_url.endswith("/google.rpc.BadRequest"):
            request = proto.BadRequest.FromString(detail.value)
            for violation in request.field_violations:
                violation.field = violation.field.replace(old, new)
            detail.value = request.SerializeToString()


def from_call(call: Any, address: str) -> Error:
    """Converts a gRPC call that has failed."""
    for key, value in call.trailing_metadata() or ():
        if key == "grpc-status-details-bin":
            with suppress(DecodeError):
                return from_status(proto.Status.FromString(value))
    code, text = call.code().name, call.details() or ""
    if http := _HTTP_STATUS.search(text):
        if http[1] == "413":
            message = f"{address}: {_PROXY_PAGE} 413; raise its limit on the size of a request"
            return errors._create("INVALID_ARGUMENT", "MESSAGE_TOO_LARGE", message)
        if http[1] in ("429", "502", "503", "504"):
            code = "UNAVAILABLE"
        elif code in _MAYBE_APPLIED:
            code = "UNIMPLEMENTED"
        text = f"{_PROXY_PAGE} {http[1]}"
    elif code == "UNAVAILABLE" and _TLS_FAILURE.search(text):
        return errors.TlsError(f"TLS handshake with {address} failed: {text}")
    elif code == "UNAVAILABLE" and _NOT_CONNECTED.search(text):
        for symptom, problem in _TLS_REFUSALS.items():
            if symptom in text:
                return errors.TlsError(f"TLS handshake with {address} failed: {problem} ({symptom})")
        return errors.Unreachable(f"cannot connect to {address}: {text.rpartition('last error: ')[2]}")
    elif code == "UNIMPLEMENTED":
        text = f"the server does not support this call; upgrade all nodes ({text or code})"
    elif _STREAM_RESET.search(text):
        code = "UNAVAILABLE"
    return errors._create(code, "", f"{address}: {text or code}", outcome_unknown=code in _MAYBE_APPLIED)


def unresponsive(address: str) -> Error:
    return errors.Unavailable(f"{address} does not respond", outcome_unknown=True)


def is_keepalive_timeout(error: Error) -> bool:
    """Whether no byte arrived on the connection, which rules out a slow download."""
    return bool(_KEEPALIVE.search(error.message))


def is_handshake_timeout(error: Error) -> bool:
    """Whether the node has accepted the socket, but not finished the TLS and HTTP/2 handshakes in time."""
    return bool(_HANDSHAKE_TIMEOUT.search(error.message))


def is_proxy_page(error: Error) -> bool:
    """Whether a proxy has answered without a gRPC status."""
    return _PROXY_PAGE in error.message


def is_transport(error: Error) -> bool:
    """Whether the connection failed, as opposed to the node rejecting the request."""
    return error.reason in ("UNREACHABLE", "TLS_FAILED", "WRONG_CLUSTER") or (
        not error.reason and error.code in _MAYBE_APPLIED
    )


def is_letter_held(error: Error) -> bool:
    """Whether a submit must wait for the worker that has its id's dead letter. The cluster itself is well."""
    return error.reason == "DEAD_LETTER_LEASED"


def is_transient(error: Error) -> bool:
    """Whether the same request may succeed in a moment."""
    return error.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED") or error.reason == "OVERLOADED" or is_transport(error)
