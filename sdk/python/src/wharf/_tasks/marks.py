"""Carries what a value's JSON cannot say, in places that readers of all releases and languages ignore.

A submit has its marks in the label of the time zones, which deduplication ignores. A result and the payload of
`continue_as` have no labels of their own, so theirs are parameters of the content type.

Both places are small, and a step is restored only if its content type is unchanged. The mark of the unset fields can
therefore also follow the JSON as whitespace, with a space or a tab for each bit.
"""

import base64
import json
import re
from typing import Any

from .. import _encoding

LABEL = "task.zones"
MAX_LABEL_BYTES = 1024
MAX_CONTENT_TYPE_BYTES = 256

DEFAULTS = "defaults"
NANOSECONDS = "nanoseconds"
UNSET = "unset"
NAMES = frozenset((DEFAULTS, NANOSECONDS, UNSET))
"""The label's entries that are not time zones. Each has a module of that name."""

_TRAILER_START = b" \t\t \t  \t\t \t  \t\t\t"
"""Tells a mark from other whitespace."""
_TO_WHITESPACE, _TO_BITS = bytes.maketrans(b"01", b" \t"), bytes.maketrans(b" \t", b"01")


def read(name: str, content_type: str, label: str = "") -> str:
    """Returns "" if there is no such mark. The content type comes first, because the label can outlive its payload."""
    if ";" in content_type and (parameter := re.search(rf';\s*{name}="([^"]*)"', content_type)):
        return parameter[1]
    return str(entries(label).get(name, "")) if name in label else ""


def read_unset(data: bytes, content_type: str = "", label: str = "") -> str:
    """Like `read`, but first looks after the JSON in `data`."""
    trailer = data[len(data.rstrip(b" \t")) :]
    if not (bits := trailer and trailer.partition(_TRAILER_START)[2].translate(_TO_BITS)):
        return read(UNSET, content_type, label)
    return base64.b64encode(int(bits, 2).to_bytes((len(bits) + 7) // 8, "big")).decode()


def entries(label: str) -> dict[str, Any]:
    if not isinstance(table := json.loads(label or "{}"), dict):
        raise TypeError(f"label {LABEL} must be a JSON object")
    return table


def add_to_label(label: str, name: str, mark: object) -> str | None:
    """Returns None if the mark does not fit."""
    marked = json.dumps({**entries(label), name: mark}, separators=(",", ":"))
    return marked if len(marked) <= MAX_LABEL_BYTES else None


def remove_from_label(label: str, name: str) -> str:
    table = {key: value for key, value in entries(label).items() if key != name}
    return json.dumps(table, separators=(",", ":"), sort_keys=True) if table else ""


def with_unset(plain: object, mark: str) -> _encoding.EncodedJson:
    """Encodes a value that has no label for the mark."""
    if len(content_type := f'{_encoding.JSON}; {UNSET}="{mark}"') > MAX_CONTENT_TYPE_BYTES:
        return _encoding.EncodedJson(with_trailer(plain, mark))
    encoded = _encoding.EncodedJson(with_trailer(plain, ""))
    encoded.content_type = content_type
    return encoded


def with_trailer(plain: object, mark: str) -> bytes:
    """Returns the JSON, even of a string, followed by the mark of its unset fields if there is one."""
    bits = "".join(f"{byte:08b}" for byte in base64.b64decode(mark)).encode()
    return _encoding.encode([plain])[0][1:-1] + (bits and _TRAILER_START + bits.translate(_TO_WHITESPACE))
