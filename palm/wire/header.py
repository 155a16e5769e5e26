"""Encodes and decodes message headers."""

from __future__ import annotations

import re

from palm.core.limits import MAX_PRIORITY
from palm.core.message import Direction, Header, JobId, PayloadForm, Peer, TaskKind
from palm.core.route import MAX_STAGES, Branching, Route, build_route, parse_stage
from palm.core.text.names import is_name
from palm.errors import BadFrame, BadRequest
from palm.wire.metadata import MAX_METADATA_BYTES
from palm.wire.palm_pb2 import Message

MAX_HEADER_BYTES = 72 * 1024 + MAX_METADATA_BYTES
"""The size limit for an encoded message header. The limit leaves room for a route of 256 stages with names of the
maximum length, plus the other fields.
"""

MAX_CALLER_LENGTH = 256

_PEER = re.compile(r"[A-Za-z0-9_-]{16,64}")


def is_peer(text: str) -> bool:
    return _PEER.fullmatch(text) is not None


def encode_header(header: Header) -> bytes:
    """Encode a header. Equal headers give the same bytes in every process."""
    return Message(
        pipeline=str(header.job.number),
        client=header.job.client,
        stage=header.stage,
        function="" if header.is_result else str(header.target),
        incarnation=header.job.incarnation,
        route=[str(stage) for stage in header.route],
        at_most_once=header.at_most_once,
        trace=header.trace,
        cache=header.session,
        leg=header.direction,
        term=header.term,
        task=header.task,
        parts=header.parts,
        shape=header.route.shape if isinstance(header.route, Branching) else "",
        form=header.form,
        early=header.early,
        live=header.live,
        live_window_bytes=header.live_window_bytes,
        urgency=header.effective_priority,
        metadata=header.metadata,
        caller=header.caller[:MAX_CALLER_LENGTH],
        overtime_s=header.overtime_s,
    ).SerializeToString(deterministic=True)


def decode_header(raw: bytes) -> Header:
    """Decode and validate a header. Raises `BadFrame`, or `DecodeError` if the bytes are not valid protobuf."""
    if len(raw) > MAX_HEADER_BYTES:
        raise BadFrame(f"a header has {len(raw)} bytes; the limit is {MAX_HEADER_BYTES}")
    message = Message.FromString(raw)
    if not is_peer(message.client):
        raise BadFrame("a header has no valid client ID")
    if not 0 < len(message.pipeline) <= 20 or not (message.pipeline.isascii() and message.pipeline.isdigit()):
        raise BadFrame("a header has no valid job number")
    if not 1 <= len(message.route) <= MAX_STAGES or not 0 <= message.stage <= len(message.route):
        raise BadFrame("a header's stage is not on its route, or the route is empty or too long")
    if len(message.trace) not in (0, 16):
        raise BadFrame("a header's trace ID is not 16 bytes long")
    if message.cache and not is_name(message.cache):
        raise BadFrame("a header has an invalid session name")
    try:
        route: Route = build_route([parse_stage(stage) for stage in message.route], message.shape)
    except BadRequest as error:
        raise BadFrame("a header has an invalid stage name or route shape") from error
    if message.leg > Direction.FROM_WORKER or (message.leg and message.stage == len(message.route)):
        raise BadFrame("a header's leader-worker direction is unknown, or is set on a result")
    if message.form > PayloadForm.TABLES or (message.form == PayloadForm.PARTS and not message.stage):
        raise BadFrame("a header's payload form is unknown, or has packed parts for the first stage")
    if message.task > TaskKind.GATHER or (message.task and not message.leg):
        raise BadFrame("a header's task is unknown, or is set on a message that is not for a worker")
    if abs(message.urgency // 2) > MAX_PRIORITY:
        raise BadFrame(f"a header's priority is not between -{MAX_PRIORITY} and {MAX_PRIORITY}")
    if len(message.metadata) > MAX_METADATA_BYTES or len(message.caller) > MAX_CALLER_LENGTH:
        raise BadFrame("a header's metadata or caller name is too long")
    if message.live and not (message.early and message.at_most_once and len(message.route) == 1):
        raise BadFrame("a live stream's header is not that of an at-most-once stream with one stage")
    job = JobId(Peer(message.client), message.incarnation, int(message.pipeline))
    return Header(
        job,
        route,
        message.stage,
        message.at_most_once,
        message.trace,
        message.parts,
        message.leg,
        message.term,
        message.task,
        message.form,
        message.cache,
        message.early,
        message.urgency,
        message.metadata,
        message.caller,
        message.overtime_s if message.HasField("overtime_s") else None,
        message.live,
        message.live_window_bytes,
    )
