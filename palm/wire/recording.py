"""The file format of recordings, which are JSON lines that describe the timing of a real run.

`palm calibrate` uses a recording to fit the simulator's parameters. The first line that a process appends identifies
the process. Each later line holds the events that occurred since the process's previous line. Times are nanoseconds of
the monotonic clock that all processes on a machine share. Payloads are never recorded.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Iterable, Iterator, Mapping, NamedTuple, Sequence

import msgspec

from palm.core.text.lines import lines
from palm.errors import BadRecord, BadRequest
from palm.wire.recording_rows import Rows

VERSION = "record/1"


class FrameEvent(NamedTuple):
    """A record of one network frame being sent or received."""

    at_ns: int
    src: str
    dst: str
    size: int
    checksum: int
    """The frame's checksum, used to match the sender's record of the frame with the receiver's."""


class CallEvent(NamedTuple):
    """One call of user code, for one message or for a batch."""

    at_ns: int
    function: str
    duration_ns: int
    cpu_ns: int
    """CPU time of the call's thread, or -1 if unknown, as for coroutines."""
    cpu_wait_ns: int
    """How long the call's thread waited for a CPU, or -1 if the system does not report that."""


class UsageSample(NamedTuple):
    """The CPU time that a process has used and the frames that it has handled since it started."""

    at_ns: int
    cpu_ns: int
    frames: int
    messages: int


class SourceRead(NamedTuple):
    """An event in which a client read consecutive messages from a job's iterable of payloads. `first` is the number of
    the first of these messages.
    """

    at_ns: int
    job: str
    first: int
    size: int


class Delivered(NamedTuple):
    """Messages whose results a client handed to its caller."""

    at_ns: int
    job: str
    sequences: Sequence[int]


class RecordLine(msgspec.Struct, omit_defaults=True):
    """One line of a recording. The fields `palm`, `server`, `host`, `machine` and `cores` describe the process, and
    appear only in the first line that each process writes.
    """

    process: str
    palm: str = ""
    server: str = ""
    """The server's name, or "" if the process is a client."""
    host: str = ""
    machine: str = ""
    """The id of the machine whose clock the times refer to."""
    cores: int = 0
    sent: list[FrameEvent] = []
    came: list[FrameEvent] = []
    handled: list[CallEvent] = []
    used: list[UsageSample] = []
    taken: list[SourceRead] = []
    given: list[Delivered] = []


@dataclass(slots=True, kw_only=True)
class ProcessRecord:
    """All recorded events of one process. Frequent kinds of event are stored in compact tables to save memory."""

    name: str
    server: str
    host: str
    machine: str
    cores: int
    sent: list[FrameEvent] | Rows[FrameEvent] = field(default_factory=list)
    received: list[FrameEvent] | Rows[FrameEvent] = field(default_factory=list)
    handled: list[CallEvent] | Rows[CallEvent] = field(default_factory=list)
    usage: list[UsageSample] = field(default_factory=list)


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(RecordLine).decode


def encode_line(lines: RecordLine) -> bytes:
    """Encode one line of a recording as JSON, followed by a newline."""
    return _encode(lines) + b"\n"


def read(files: Mapping[str, Iterable[bytes]]) -> list[ProcessRecord]:
    """Return the processes of a recording, in the order in which they started. `files` maps each file name to its
    contents in chunks. Raises BadRecord with the file name and line number.
    """
    processes: dict[str, ProcessRecord] = {}
    for name, chunks in files.items():
        before = len(processes)
        for number, line in enumerate(_lines(name, chunks), 1):
            if number > 1 and not line.strip():
                continue  # editors may add blank lines
            entry = _parse_line(name, number, line)
            if entry.palm:
                processes[entry.process] = _new_process(name, number, entry)
            elif entry.process not in processes:
                raise BadRecord(f"{name}:{number}: process {entry.process!r:.80} is unknown: its first line is missing")
            else:
                _append_rows(processes[entry.process], entry, f"{name}:{number}")
        if len(processes) == before:
            raise BadRecord(f"{name}: the recording is empty: `palm run --record {name}` writes it")
    return list(processes.values())


def _lines(name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
    try:
        yield from lines(chunks)
    except BadRequest as error:
        raise BadRecord(f"{name}: {error}") from error


def _append_rows(process: ProcessRecord, lines: RecordLine, location: str) -> None:
    try:
        process.sent.extend(lines.sent)
        process.received.extend(lines.came)
        process.handled.extend(lines.handled)
    except OverflowError as error:
        raise BadRecord(f"{location}: a number is out of range (delete that line)") from error
    process.usage += lines.used


def _parse_line(name: str, number: int, line: bytes) -> RecordLine:
    try:
        entry = _decode(line)
    except msgspec.MsgspecError as error:
        location = f"{name}:{number}"
        if number == 1:
            raise BadRecord(f"{location}: expected a recording ({VERSION}){_file_type_hint(line)}") from error
        hint = "(was the disk full? delete that line)"
        raise BadRecord(f"{location}: expected a line of a recording: {error} {hint}") from error
    if number == 1 and not entry.palm:
        raise BadRecord(f"{name}:{number}: expected the first line of a recording ({VERSION}), found a later line")
    return entry


def _file_type_hint(line: bytes) -> str:
    """Return a hint for the error that is raised when a file is not a recording. The hint says what was found instead,
    and how to make a recording.
    """
    if b'"fate"' in line:
        return (
            ", found the trace of a simulated run: it cannot be used for calibration; "
            "`palm simulate --world real --trace FILE` and `palm run --record FILE` make recordings"
        )
    return ", found something else; `palm run --record FILE` and `palm simulate --world real --trace FILE` make one"


def _new_process(name: str, number: int, entry: RecordLine) -> ProcessRecord:
    if entry.palm != VERSION:
        hint = ": record it again with this version" if entry.palm.startswith("record/") else ""
        raise BadRecord(f"{name}:{number}: palm: expected {VERSION}, found {entry.palm!r:.80}{hint}")
    return ProcessRecord(
        name=entry.process,
        server=entry.server,
        host=entry.host,
        machine=entry.machine,
        cores=entry.cores,
        sent=Rows(FrameEvent),
        received=Rows(FrameEvent),
        handled=Rows(CallEvent),
    )


def delays(processes: Iterable[ProcessRecord]) -> Iterator[tuple[bool, int]]:
    """Yield a pair for each frame that both its sender and its receiver recorded. The pair says whether the two
    processes are on the same machine, and gives the frame's delay (ns).

    The clocks of different machines are not synchronized. As in NTP, the offset between two clocks is estimated by
    assuming that the fastest frame in each direction took equally long.
    """
    senders: dict[str, ProcessRecord] = {}
    waiting: dict[tuple[str, str, int], list[int]] = {}
    processes = list(processes)
    for process in processes:
        for sent in process.sent:
            senders[sent.src] = process
            waiting.setdefault((sent.src, sent.dst, sent.checksum), []).append(sent.at_ns)
    pairs: list[tuple[ProcessRecord, ProcessRecord, int]] = []
    for process in processes:
        for received in process.received:
            times = waiting.get((received.src, received.dst, received.checksum))
            if times:
                pairs.append((senders[received.src], process, received.at_ns - times.pop(0)))
    fastest: dict[tuple[str, str], int] = {}
    for src, dst, delay_ns in pairs:
        pair = src.machine, dst.machine
        fastest[pair] = min(delay_ns, fastest.get(pair, delay_ns))
    for src, dst, delay_ns in pairs:
        if src.machine != dst.machine:
            forward, back = fastest[src.machine, dst.machine], fastest.get((dst.machine, src.machine))
            if back is None:
                continue  # the clock offset is unknown
            delay_ns -= (forward - back) // 2
        yield src.host == dst.host, max(0, delay_ns)
