"""Encodes and decodes the frames that carry the results of a live stream."""

from __future__ import annotations

from itertools import accumulate, pairwise

from palm.core.control import LiveResults
from palm.core.live.limits import MAX_FRAME_RESULTS
from palm.core.message import Frame
from palm.errors import BadFrame
from palm.wire import palm_pb2 as pb
from palm.wire.frame import Body, pack

MAX_INLINE_BYTES = 32 * 1024
"""Results that total more than this are the frame's second part, which is copied less and has no checksum."""


def encode_live(message: LiveResults) -> Frame:
    control = pb.Control()
    live = control.live_results  # setting the fields is faster than passing them as arguments
    live.incarnation = message.incarnation
    live.number = message.number
    live.first = message.first
    live.max_results = message.max_results
    if message.resends:
        live.resends = message.resends
    if message.wants_report:
        live.wants_report = True
    if message.is_cut:
        live.is_cut = True
    sizes = list(map(len, message.results))
    if sum(sizes) <= MAX_INLINE_BYTES:
        live.result.extend(message.results)
        return (pack(Body.CONTROL, control.SerializeToString()),)
    live.result_bytes.extend(sizes)
    return pack(Body.CONTROL, control.SerializeToString()), b"".join(message.results)


def decode_live(live: pb.LiveResults, second_part: bytes | None) -> LiveResults:
    sizes = live.result_bytes[:]
    if len(sizes) + len(live.result) > MAX_FRAME_RESULTS:
        raise BadFrame(f"a frame of a live stream has more than {MAX_FRAME_RESULTS} results")
    if second_part is None and not sizes:
        results = live.result[:]
    elif second_part is not None and sum(sizes) == len(second_part) and not live.result:
        results = [second_part[start:stop] for start, stop in pairwise(accumulate(sizes, initial=0))]
    else:
        raise BadFrame("the results of a live stream do not have the sizes that their frame lists")
    return LiveResults(
        live.incarnation,
        live.number,
        live.first,
        tuple(results),
        live.resends,
        live.max_results,
        live.wants_report,
        live.is_cut,
    )
