"""The file format of recordings, which are JSON lines that describe the timing of a real run.

`palm calibrate` uses a recording to fit the simulator's parameters. Each process first appends a line that identifies
it, and then lines with the events since its previous line. Times are nanoseconds of the monotonic clock that all
processes on a machine share. Payloads are never recorded.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field
from typing import Iterable, Iterator, Mapping, NamedTuple, Sequence

import msgspec

from palm.core.text.lines import lines
from palm.errors import BadRecord, BadRequest
from palm.observe.rows import Rows

VERSION = "record/1"


class Carried(NamedTuple):
    """A record of one network frame being sent or received."""

    at: int
    src: str
    dst: str
    size: int
    mark: int
    """The frame's checksum, used to match the sender's record of the frame with the receiver's."""


class Handled(NamedTuple):
    """One call of user code, for one message or for a batch."""

    at: int
    function: str
    took: int
    computed: int
    """CPU time of the call's thread, or -1 if unknown, as for coroutines."""
    waited: int
    """How long the call's thread waited for a CPU, or -1 if the system does not report that."""


class Used(NamedTuple):
    """The CPU time that a process has used and the frames that it has handled since it started."""

    at: int
    computed: int
    frames: int
    messages: int


class Sourced(NamedTuple):
    """A range of messages, starting at `first`, that a client read from a job's payload iterable."""

    at: int
    job: str
    first: int
    many: int


class Delivered(NamedTuple):
    """Messages whose results a client handed to its caller."""

    at: int
    job: str
    sequences: Sequence[int]


class RecordLine(msgspec.Struct, omit_defaults=True):
    """One line of a recording. The fields from `palm` to `cores` appear only in the first line that each process
    writes.
    """

    process: str
    palm: str = ""
    server: str = ""
    """The server's name, or "" if the process is a client."""
    host: str = ""
    machine: str = ""
    """The id of the machine whose clock the times refer to."""
    cores: int = 0
    sent: list[Carried] = []
    came: list[Carried] = []
    handled: list[Handled] = []
    used: list[Used] = []
    taken: list[Sourced] = []
    given: list[Delivered] = []


@dataclass(slots=True, kw_only=True)
class ProcessRecord:
    """All recorded events of one process. Frequent kinds of event are stored in compact tables to save memory."""

    name: str
    server: str
    host: str
    machine: str
    cores: int
    sent: list[Carried] | Rows[Carried] = field(default_factory=list)
    came: list[Carried] | Rows[Carried] = field(default_factory=list)
    handled: list[Handled] | Rows[Handled] = field(default_factory=list)
    used: list[Used] = field(default_factory=list)
    taken: list[Sourced] = field(default_factory=list)
    given: list[Delivered] = field(default_factory=list)


_ENDS = (Carried._fields.index("src"), Carried._fields.index("dst"))
_FUNCTION = (Handled._fields.index("function"),)
_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(RecordLine).decode


def line_of(lines: RecordLine) -> bytes:
    """Encode one line of a recording as JSON, followed by a newline."""
    return _encode(lines) + b"\n"


def read(files: Mapping[str, Iterable[bytes]]) -> list[ProcessRecord]:
    """Return the processes of a recording, in the order in which they started. `files` maps each file name to its
    contents in chunks. Raises BadRecord with the file name and line number.
    """
    processes: dict[str, ProcessRecord] = {}
    for name, pieces in files.items():
        before = len(processes)
        for number, line in enumerate(_lines(name, pieces), 1):
            if number > 1 and not line.strip():
                continue  # editors may add blank lines
            one = _parsed(name, number, line)
            if one.palm:
                processes[one.process] = _process(name, number, one)
            elif one.process not in processes:
                raise BadRecord(f"{name}:{number}: process {one.process!r:.80} is unknown: the beginning is missing")
            else:
                _append_rows(processes[one.process], one, f"{name}:{number}")
        if len(processes) == before:
            raise BadRecord(f"{name}: the recording is empty: `palm run --record {name}` writes it")
    return list(processes.values())


def _lines(name: str, pieces: Iterable[bytes]) -> Iterator[bytes]:
    try:
        yield from lines(pieces)
    except BadRequest as error:
        raise BadRecord(f"{name}: {error}") from error


def _append_rows(process: ProcessRecord, lines: RecordLine, where: str) -> None:
    try:
        process.sent.extend(lines.sent)
        process.came.extend(lines.came)
        process.handled.extend(lines.handled)
        process.given += [one._replace(sequences=array("q", one.sequences)) for one in lines.given]
    except OverflowError as error:
        raise BadRecord(f"{where}: a number is out of range (delete that line)") from error
    process.used += lines.used
    process.taken += lines.taken


def _parsed(name: str, number: int, line: bytes) -> RecordLine:
    try:
        one = _decode(line)
    except msgspec.MsgspecError as error:
        where = f"{name}:{number}"
        if number == 1:
            raise BadRecord(f"{where}: expected a recording ({VERSION}){_file_type_hint(line)}") from error
        hint = "(was the disk full? delete that line)"
        raise BadRecord(f"{where}: expected a line of a recording: {error} {hint}") from error
    if number == 1 and not one.palm:
        raise BadRecord(f"{name}:{number}: expected the first line of a recording ({VERSION}), found a later one")
    return one


def _file_type_hint(line: bytes) -> str:
    """Return a suffix for the error message that says what kind of file was found in place of a recording."""
    if b'"fate"' in line:
        return (
            ", found the trace of a simulated run: it cannot be used for calibration; "
            "`palm simulate --world real --trace FILE` and `palm run --record FILE` make recordings"
        )
    return ", found something else; `palm run --record FILE` and `palm simulate --world real --trace FILE` make one"


def _process(name: str, number: int, one: RecordLine) -> ProcessRecord:
    if one.palm != VERSION:
        hint = ": record it again with this version" if one.palm.startswith("record/") else ""
        raise BadRecord(f"{name}:{number}: palm: expected {VERSION}, found {one.palm!r:.80}{hint}")
    process = ProcessRecord(name=one.process, server=one.server, host=one.host, machine=one.machine, cores=one.cores)
    process.sent, process.came = Rows(Carried, _ENDS), Rows(Carried, _ENDS)
    process.handled = Rows(Handled, _FUNCTION)
    return process


def delays(processes: Iterable[ProcessRecord]) -> Iterator[tuple[bool, int]]:
    """For each frame that both sender and receiver recorded, yield whether they are on the same machine, and the
    frame's delay (ns).

    The clocks of different machines are not synchronized. As in NTP, the offset between two clocks is estimated by
    assuming that the fastest frame in each direction took equally long.
    """
    where: dict[str, ProcessRecord] = {}
    waiting: dict[tuple[str, str, int], list[int]] = {}
    processes = list(processes)
    for process in processes:
        for sent in process.sent:
            where[sent.src] = process
            waiting.setdefault((sent.src, sent.dst, sent.mark), []).append(sent.at)
    found: list[tuple[ProcessRecord, ProcessRecord, int]] = []
    for process in processes:
        for came in process.came:
            times = waiting.get((came.src, came.dst, came.mark))
            if times:
                found.append((where[came.src], process, came.at - times.pop(0)))
    quickest: dict[tuple[str, str], int] = {}
    for src, dst, took in found:
        pair = src.machine, dst.machine
        quickest[pair] = min(took, quickest.get(pair, took))
    for src, dst, took in found:
        if src.machine != dst.machine:
            there, back = quickest[src.machine, dst.machine], quickest.get((dst.machine, src.machine))
            if back is None:
                continue  # the clock offset is unknown
            took -= (there - back) // 2
        yield src.host == dst.host, max(0, took)
