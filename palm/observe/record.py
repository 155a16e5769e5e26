"""A recording of a real run, as a file of JSON lines: what `palm calibrate` fits the simulator to.

Each process appends to the file: first a line that says who it is, then lines of what it saw since the last. Times are
nanoseconds of the machine's monotonic clock, which all processes of one machine share. Nothing of the messages' content
is in it. This file knows the format, and neither how it comes about nor what is made of it.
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
    """A frame of messages, as its sender gave it to the transport, or as its receiver got it."""

    at: int
    src: str
    dst: str
    size: int
    mark: int
    """The frame's checksum. It shows which records of a sender and a receiver are of the same frame."""


class Handled(NamedTuple):
    """One call of user code, for one message or for a batch."""

    at: int
    function: str
    took: int
    computed: int
    """Processor time of its thread. -1 if unknown, as for coroutines."""
    waited: int
    """How long its thread waited for a processor. -1 if the system does not say."""


class Used(NamedTuple):
    """Processor time and frames of a process since its start."""

    at: int
    computed: int
    frames: int
    messages: int


class Sourced(NamedTuple):
    """Messages that a client took from a job's source, from `first` on."""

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
    """One line of the file. `palm` and the fields after it are only in the first line of each process."""

    process: str
    palm: str = ""
    server: str = ""
    """Empty for a client."""
    host: str = ""
    machine: str = ""
    """The machine whose clock the times are from."""
    cores: int = 0
    sent: list[Carried] = []
    came: list[Carried] = []
    handled: list[Handled] = []
    used: list[Used] = []
    taken: list[Sourced] = []
    given: list[Delivered] = []


@dataclass(slots=True, kw_only=True)
class ProcessRecord:
    """All that one process has written. Frequent rows are packed while they are read."""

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
    """The line as bytes for the file."""
    return _encode(lines) + b"\n"


def read(files: Mapping[str, Iterable[bytes]]) -> list[ProcessRecord]:
    """The processes of a recording, in the order in which they began. `files`: by name, the contents of each file in
    pieces. Raises BadRecord, which names file and line."""
    processes: dict[str, ProcessRecord] = {}
    for name, pieces in files.items():
        before = len(processes)
        for number, line in enumerate(_lines(name, pieces), 1):
            if number > 1 and not line.strip():
                continue  # as an editor leaves them
            one = _parsed(name, number, line)
            if one.palm:
                processes[one.process] = _process(name, number, one)
            elif one.process not in processes:
                raise BadRecord(f"{name}:{number}: process {one.process!r:.80} is unknown: the beginning is missing")
            else:
                _take(processes[one.process], one, f"{name}:{number}")
        if len(processes) == before:
            raise BadRecord(f"{name}: the recording is empty: `palm run --record {name}` writes it")
    return list(processes.values())


def _lines(name: str, pieces: Iterable[bytes]) -> Iterator[bytes]:
    try:
        yield from lines(pieces)
    except BadRequest as error:
        raise BadRecord(f"{name}: {error}") from error


def _take(process: ProcessRecord, lines: RecordLine, where: str) -> None:
    try:
        process.sent.extend(lines.sent)
        process.came.extend(lines.came)
        process.handled.extend(lines.handled)
        process.given += [one._replace(sequences=array("q", one.sequences)) for one in lines.given]
    except OverflowError as error:
        raise BadRecord(f"{where}: a number that no recording has (delete that line)") from error
    process.used += lines.used
    process.taken += lines.taken


def _parsed(name: str, number: int, line: bytes) -> RecordLine:
    try:
        one = _decode(line)
    except msgspec.MsgspecError as error:
        where = f"{name}:{number}"
        if number == 1:
            raise BadRecord(f"{where}: expected a recording ({VERSION}){_what_else(line)}") from error
        hint = "(was the disk full? delete that line)"
        raise BadRecord(f"{where}: expected a line of a recording: {error} {hint}") from error
    if number == 1 and not one.palm:
        raise BadRecord(f"{name}:{number}: expected the first line of a recording ({VERSION}), found a later one")
    return one


def _what_else(line: bytes) -> str:
    """A hint at what the file may be instead, or ""."""
    if b'"fate"' in line:
        return (
            ", found the trace of a simulated run: there is nothing to fit in it; "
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
    """For each frame that both ends recorded: whether both are on one host, and how long it took (ns).

    Clocks of different machines are not related. Their offset is chosen so that the fastest frames in both directions
    take equally long, as NTP does it.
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
                continue  # nothing to set the clocks by
            took -= (there - back) // 2
        yield src.host == dst.host, max(0, took)
