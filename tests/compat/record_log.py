"""Writes a stopped node's log to standard output, as the `Logs` message of tests/machine/logs.rs.

Usage: record_log.py DATA_DIR HASHES

HASHES holds the JSON outputs of `wharf check`. The log must fit in one segment, whose format is described in
src/storage/wal/record.rs.
"""

import json
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

# The checksum, the payload's length, the flush, the type and the flags.
HEADER = struct.Struct("<4xI8xB3x")
LOG_ID = struct.Struct("<QQ")
ALIGN = 8
BLANK, NORMAL, MEMBERSHIP = 2, 3, 4
HASH_DIGITS = 8


def entries(segment: bytes) -> Iterator[tuple[int, int, bytes | None]]:
    """Yields each entry's index, term and batch."""
    offset = 0
    while (header := HEADER.unpack_from(segment, offset)) != (0, 0):
        length, kind = header
        start = offset + HEADER.size
        if kind in (BLANK, NORMAL, MEMBERSHIP):
            term, index = LOG_ID.unpack_from(segment, start)
            yield index, term, segment[start + LOG_ID.size : start + length] if kind == NORMAL else None
        offset = start + length + -(start + length) % ALIGN


def hashes(text: str) -> Iterator[tuple[int, str]]:
    while text := text.lstrip():
        (node,), end = json.JSONDecoder().raw_decode(text)
        yield node["index"], node["hash"][:HASH_DIGITS]
        text = text[end:]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def field(tag: int, value: int | bytes | None) -> bytes:
    if value is None:
        return b""
    if isinstance(value, int):
        return varint(tag << 3) + varint(value)
    return varint(tag << 3 | 2) + varint(len(value)) + value


def main(data_dir: str, checks: str) -> None:
    states = dict(hashes(Path(checks).read_text()))
    # Entry 0 is the first membership, which the state machine does not keep.
    log = [entry for entry in entries(min(Path(data_dir).rglob("*.wal")).read_bytes()) if 0 < entry[0] <= max(states)]
    assert [index for index, _, _ in log] == list(range(1, max(states) + 1)), "the first segment lacks entries"
    for index, term, batch in log:
        state = states.get(index, "").encode()
        sys.stdout.buffer.write(field(1, field(1, index) + field(2, term) + field(3, batch) + field(4, state)))


if __name__ == "__main__":
    main(*sys.argv[1:])
