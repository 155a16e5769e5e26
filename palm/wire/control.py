"""Encodes and decodes control messages, by which nodes manage links and jobs."""

from __future__ import annotations

from palm.core.delivery.parts import MAX_PARTS
from palm.core.message import (
    Cancel,
    Done,
    Early,
    FunctionCounts,
    GiveBack,
    Has,
    Hello,
    JobId,
    Leave,
    LostMessages,
    Monitoring,
    Over,
    Peer,
    Ping,
    Pong,
    Pull,
    Recall,
    Refused,
    Welcome,
    WhoHas,
)
from palm.core.message import Control as ControlWord
from palm.core.text.names import is_name
from palm.errors import BadFrame
from palm.wire import palm_pb2 as pb
from palm.wire.frame import Body, pack

_LONGEST_TEXT = 1_024
_MOST_JOBS = 65_536
_MOST_ONWARD = 64
_MAX_FLOWS = 4_096
_MOST_CREDIT = 4_096
_LONGEST_TOUCH_MS = 60_000
_MOST_FUNCTIONS = 4_096
"""The most functions in one control message. An instance's registry record has no room for more."""

LONGEST_ERROR = 500
"""Limit for the last error of a function, in characters."""

MOST_EXPOSED = 16_384
"""The most sequence numbers in one control message. Longer lists are split over several messages."""


def encode_control(word: ControlWord) -> bytes:
    """Return the frame for a control message, including its prefix."""
    match word:
        case Ping():
            body = pb.Control(ping=pb.Ping(**word._asdict()))
        case Pong():
            functions = [
                pb.FunctionCounts(**{**one._asdict(), "error": one.error[:LONGEST_ERROR]}) for one in word.functions
            ]
            fields = {**word._asdict(), "functions": functions}
            if held := fields.pop("held"):
                fields["held_flow"], fields["held_count"] = zip(*held[:_MAX_FLOWS], strict=True)
            body = pb.Control(pong=pb.Pong(**fields))
        case Done():
            body = pb.Control(done=pb.Done(**word._asdict()))
        case Recall():
            body = pb.Control(recall=pb.Recall(**word._asdict()))
        case Hello():
            body = pb.Control(hello=pb.Hello(**word._asdict()))
        case Welcome():
            body = pb.Control(welcome=pb.Welcome(version=word.version))
        case Refused():
            body = pb.Control(refused=pb.Refused(why=word.why, text=word.text[:_LONGEST_TEXT]))
        case Over():
            body = pb.Control(over=pb.Over(incarnation=word.incarnation, pipeline=str(word.number)))
        case Cancel():
            job = word.job
            cancel = pb.Cancel(client=job.client, incarnation=job.incarnation, pipeline=str(job.number))
            cancel.sequence.extend(word.sequences[:MOST_EXPOSED])
            # Older releases would reject a new message type as a bad frame. They answer this as a plain heartbeat.
            body = pb.Control(ping=pb.Ping(cancel=cancel))
        case WhoHas():
            body = pb.Control(ping=pb.Ping(who_has=_held(word)))
        case GiveBack():
            body = pb.Control(ping=pb.Ping(give_back=_held(word)))
        case Has():
            body = pb.Control(pong=pb.Pong(has=_held(word)))
        case Pull():
            body = pb.Control(pull=pb.Pull(**word._asdict()))
        case Leave():
            body = pb.Control(leave=pb.Leave(**word._asdict()))
        case Monitoring():
            body = pb.Control(monitoring=word.body)
        case LostMessages():
            body = pb.Control(
                exposed=pb.Exposed(
                    incarnation=word.incarnation,
                    pipeline=str(word.number),
                    server=word.server,
                    instance=word.instance,
                    sequence=word.sequences[:MOST_EXPOSED],
                    suspect=word.suspect,
                    kept=word.kept,
                )
            )
        case Early():
            body = pb.Control(
                early=pb.Early(
                    incarnation=word.incarnation,
                    pipeline=str(word.number),
                    sequence=word.sequence,
                    first=word.first,
                    result=word.results,
                )
            )
    return pack(Body.CONTROL, body.SerializeToString())


def _held(word: WhoHas | Has | GiveBack) -> pb.Held:
    return pb.Held(incarnation=word.incarnation, pipeline=str(word.number), sequence=word.sequences[:MOST_EXPOSED])


def _counts(of: pb.FunctionCounts) -> FunctionCounts:
    lengths = tuple(of.by_length[:64])
    sums = of.ended, of.failed, of.in_flight, of.took_us, of.ran_us
    return FunctionCounts(of.name[:128], *sums, lengths, of.error[:LONGEST_ERROR], of.error_ago_us)


def decode_control(raw: bytes) -> ControlWord:
    control = pb.Control.FromString(raw)
    match control.WhichOneof("body"):
        case "ping":
            ping = control.ping
            if ping.HasField("cancel"):
                return _cancel_of(ping.cancel)
            if ping.HasField("who_has"):
                return WhoHas(*_columns_of(ping.who_has))
            if ping.HasField("give_back"):
                return GiveBack(*_columns_of(ping.give_back))
            return Ping(
                ping.number,
                tuple(ping.open_jobs[:_MOST_JOBS]),
                ping.next_job if len(ping.open_jobs) <= _MOST_JOBS else 0,
                ping.counts,
                tuple(ping.watermark[:_MOST_JOBS]),
                Peer(ping.unheard[:64]),
                tuple(filter(is_name, ping.onward[:_MOST_ONWARD])),
                ping.draining,
            )
        case "pong":
            pong = control.pong
            if pong.HasField("has"):
                return Has(*_columns_of(pong.has))
            return Pong(
                pong.number,
                pong.in_flight,
                pong.handled,
                pong.failed,
                pong.duplicates,
                pong.busy_us,
                pong.busy_in[:128],
                pong.draining,
                pong.bad_frames,
                pong.uptime_us,
                tuple(map(_counts, pong.functions[:_MOST_FUNCTIONS])),
                tuple(pong.unable[:_MOST_FUNCTIONS]),
                tuple(zip(pong.held_flow[:_MAX_FLOWS], pong.held_count[:_MAX_FLOWS], strict=False)),
                pong.worker_trip_us,
            )
        case "done":
            return Done(control.done.flow, control.done.messages, control.done.succeeded, control.done.failed)
        case "recall":
            return Recall(control.recall.flow, control.recall.keep, control.recall.if_blocked)
        case "hello":
            hello = control.hello
            return Hello(
                hello.version, Peer(hello.expects[:64]), hello.cluster[:128], hello.name[:128], hello.term, hello.paced
            )
        case "welcome":
            return Welcome(control.welcome.version)
        case "refused":
            try:
                why = pb.Refused.Why.Name(control.refused.why)
            except ValueError as error:
                raise BadFrame("a refusal with an unknown reason") from error
            return Refused(why, control.refused.text[:_LONGEST_TEXT])
        case "pull":
            pull = control.pull
            in_touch_ms = min(pull.in_touch_ms, _LONGEST_TOUCH_MS)
            return Pull(pull.term, min(pull.credit, _MOST_CREDIT), pull.has, in_touch_ms, pull.unable, pull.trip_us)
        case "leave":
            return Leave(control.leave.restart, control.leave.start_timeout_ms)
        case "monitoring":
            return Monitoring(control.monitoring)
        case "over":
            return Over(control.over.incarnation, _job_number(control.over.pipeline))
        case "exposed":
            exposed = control.exposed
            return LostMessages(
                exposed.incarnation,
                _job_number(exposed.pipeline),
                exposed.server[:128],
                Peer(exposed.instance[:64]),
                tuple(exposed.sequence[:MOST_EXPOSED]),
                exposed.suspect,
                exposed.kept,
            )
        case "early":
            early = control.early
            if not early.result or early.first + len(early.result) > MAX_PARTS:
                raise BadFrame("early results are empty or exceed the limit for one message")
            number = _job_number(early.pipeline)
            return Early(early.incarnation, number, early.sequence, early.first, tuple(early.result))
    raise BadFrame("an unknown control message")


def _cancel_of(cancel: pb.Cancel) -> Cancel:
    job = JobId(Peer(cancel.client[:64]), cancel.incarnation, _job_number(cancel.pipeline))
    return Cancel(job, tuple(cancel.sequence[:MOST_EXPOSED]))


def _columns_of(held: pb.Held) -> tuple[int, int, tuple[int, ...]]:
    return held.incarnation, _job_number(held.pipeline), tuple(held.sequence[:MOST_EXPOSED])


def _job_number(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 20):
        raise BadFrame("a control message without a valid job number")
    return int(text)
