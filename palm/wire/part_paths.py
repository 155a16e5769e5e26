"""Encodes and decodes the paths of message parts, without running Python code for each part.

A path is written as two concatenated pieces, which protobuf parses as one `Path` message. The head holds everything
that the parts of one split share. The tail is the part's position, as a varint padded to a fixed width. The decoder
therefore parses each distinct head once, and looks the tails up. It recognizes a range of consecutive parts by encoding
the range and comparing the bytes. Paths in any other layout are parsed one by one.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from functools import cache, lru_cache
from itertools import groupby
from operator import attrgetter, ge, itemgetter
from typing import Sequence

from google.protobuf.message import DecodeError

from palm.core.delivery.parts import (
    MAX_PARTS,
    MIN_RANGE_PARTS,
    BranchRange,
    FanOut,
    PartGroup,
    PartRange,
    PartRanges,
    group_of_part,
    items_at,
    make_parts,
    path_of,
    position_of_part,
    sequences_of,
)
from palm.core.delivery.sequence_ranges import as_range
from palm.core.route import MAX_STAGES
from palm.errors import BadFrame
from palm.wire.consecutive import varint
from palm.wire.palm_pb2 import Path as PathMessage

_POSITION_TAG = PathMessage.DESCRIPTOR.fields_by_name["place"].number << 3
_TAIL = re.compile(bytes([_POSITION_TAG]) + rb"[\x80-\xff]{2}[\x00-\x03]")
_TAIL_BYTES = 4
_MAX_RANGE_HEAD_BYTES = 256
"""Longer paths are never guessed to be ranges, so that a small frame cannot cause a large guess to be encoded."""
_OUT_OF_RANGE = "the list of splits that produced a message part has a value that is out of range"


def encode_paths_field(number: int, parts: Sequence[int]) -> bytes:
    """Encode the `Path` of each part as a repeated protobuf field, whose field number is `number`."""
    if type(parts) is BranchRange and parts:
        return encode_paths_field(number, [parts[0]]) * len(parts)
    if type(parts) is PartRanges:
        return b"".join([_encode_range(number, part_range.group, part_range.positions) for part_range in parts.ranges])
    pieces = []
    for group, siblings in groupby(parts, group_of_part):
        prefix = _encode_prefix(number, group)
        pieces += [prefix, prefix.join(map(_encode_tail, map(position_of_part, siblings)))]
    return b"".join(pieces)


def decode_paths(sequences: Sequence[int], paths: Sequence[bytes]) -> Sequence[int]:
    """Return the ids of the parts with these sequence numbers and serialized paths.

    Raises `BadFrame` or protobuf's `DecodeError` if a path is invalid.
    """
    if len(paths) > 1 and paths[0] == paths[-1] and paths.count(paths[0]) == len(paths):
        return items_at(as_range(sequences), path_of(decode_paths(sequences[:1], paths[:1])[0]))
    ranges = guess_ranges(sequences, paths)
    if ranges is not None and sequences_of(ranges) == sequences:
        prefixes = (
            (_encode_head(part_range.group), _encode_tails(part_range.positions)) for part_range in ranges.ranges
        )
        if b"".join(head + head.join(tails) for head, tails in prefixes) == b"".join(paths):
            return ranges
    try:
        positions = list(map(_decode_tail, map(itemgetter(slice(-_TAIL_BYTES, None)), paths)))
        heads = list(map(itemgetter(slice(-_TAIL_BYTES)), paths))
        group_of = {head: _decode_head(PathMessage.FromString(head)) for head in dict.fromkeys(heads)}
        groups = list(map(group_of.__getitem__, heads))
    except (BadFrame, DecodeError):
        messages = list(map(PathMessage.FromString, paths))
        if not all(message.place for message in messages):
            raise BadFrame(_OUT_OF_RANGE) from None
        positions = [message.place.pop() for message in messages]
        groups = list(map(_decode_head, messages))
    if any(map(ge, positions, map(attrgetter("parts"), groups))):
        raise BadFrame(_OUT_OF_RANGE)
    return make_parts(sequences, groups, positions)


def guess_ranges(sequences: Sequence[int], paths: Sequence[bytes]) -> PartRanges | None:
    """Return the ids as ranges, or None if the parts are not in long runs of consecutive positions.

    Only the ends of each range are read, so the caller must check the guess by encoding it.
    """
    ranges: list[PartRange] = []
    group_of: dict[bytes, PartGroup] = {}
    start, count = 0, len(paths)

    def is_past_range(position: int) -> bool:
        index = start + position - first
        return sequences[index] != sequence or paths[index] != head + _encode_tail(position)

    while start < count >= MIN_RANGE_PARTS:
        sequence, path = sequences[start], paths[start]
        try:
            head, first = path[:-_TAIL_BYTES], _decode_tail(path[-_TAIL_BYTES:])
            group = group_of.get(head) or group_of.setdefault(head, _decode_head(PathMessage.FromString(head)))
        except (BadFrame, DecodeError):
            return None
        positions = range(first, min(group.parts, first + count - start))
        if not positions or len(head) > _MAX_RANGE_HEAD_BYTES or (len(ranges) - 1) * MIN_RANGE_PARTS > start:
            return None
        if is_past_range(positions[-1]):
            positions = positions[: bisect_left(positions, True, key=is_past_range)]
        ranges.append(PartRange(sequence, group, positions))
        start += len(positions)
    return PartRanges(ranges, count) if ranges else None


@lru_cache(maxsize=16)  # the messages of a batch share their group; the cache is small because its values are large
def _encode_range(number: int, group: PartGroup, positions: range) -> bytes:
    prefix = _encode_prefix(number, group)
    return prefix + prefix.join(_encode_tails(positions))


@lru_cache(maxsize=1024)
def _encode_prefix(number: int, group: PartGroup) -> bytes:
    """Return the bytes that precede each tail: the tag and length of the field, and the head of the path."""
    head = _encode_head(group)
    return varint(number << 3 | 2) + varint(len(head) + _TAIL_BYTES) + head


@lru_cache(maxsize=1024)
def _encode_head(group: PartGroup) -> bytes:
    stages, forks, positions, parts = zip(*group.parent, (group.stage, group.fork, 0, group.parts), strict=True)
    return PathMessage(stage=stages, fork=forks, place=positions[:-1], parts=parts).SerializeToString()


def _decode_head(message: PathMessage) -> PartGroup:
    # Slice the repeated fields, because reading them item by item takes twice as long.
    stages, forks, positions, parts = message.stage[:], message.fork[:], message.place[:], message.parts[:]
    if (
        not 1 <= len(forks) <= MAX_STAGES
        or not len(stages) == len(positions) + 1 == len(parts) == len(forks)
        or max(stages) >= MAX_STAGES
        or max(parts) > MAX_PARTS
        or any(map(ge, positions, parts))
    ):
        raise BadFrame(_OUT_OF_RANGE)
    return PartGroup(tuple(map(FanOut, stages, forks, positions, parts)), stages[-1], forks[-1], parts[-1])


def _encode_tails(positions: range) -> list[bytes]:
    return _tails_below_power_of_two(positions[-1].bit_length())[positions.start : positions.stop]


@cache
def _tails_below_power_of_two(exponent: int) -> list[bytes]:
    return list(map(_encode_tail, range(1 << exponent)))


@cache  # there are `MAX_PARTS` positions
def _encode_tail(position: int) -> bytes:
    return bytes([_POSITION_TAG, position & 0x7F | 0x80, position >> 7 & 0x7F | 0x80, position >> 14])


@cache  # there are `MAX_PARTS` valid tails
def _decode_tail(tail: bytes) -> int:
    if not _TAIL.fullmatch(tail):
        raise BadFrame("the path does not end with a padded position")
    return tail[1] & 0x7F | (tail[2] & 0x7F) << 7 | tail[3] << 14
