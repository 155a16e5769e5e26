"""Counts the messages that ran more than once, which a client cannot see because it gets each result once."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from zlib import crc32

from palm.core.delivery.parts import Part
from palm.core.message import Batch, Header, PayloadForm
from palm.runtime.user_code.envelope import CURRENT
from palm.sim.recorder import Recorder, ServerInstrument
from palm.wire.metadata import metadata_of


class Repeats:
    """The executions of one run. A message is repeated if the same step of its route started twice."""

    def __init__(self) -> None:
        self._executions: set[tuple[Hashable, Hashable]] = set()
        self._repeated: set[Hashable] = set()

    @property
    def count(self) -> int:
        return len(self._repeated)

    def add(self, message: Hashable, step: Hashable) -> None:
        if (message, step) in self._executions:
            self._repeated.add(message)
        self._executions.add((message, step))


def describe_repeats(count: int) -> str:
    return f"{count} message{'s' * (count != 1)} ran more than once"


class RepeatInstrument(ServerInstrument):
    """Also passes each execution's message and step to `on_execution`. Entries of the history identify neither."""

    def __init__(
        self,
        recorder: Recorder,
        server: str,
        instance: str,
        peer: str,
        on_execution: Callable[[Hashable, Hashable], None],
    ) -> None:
        super().__init__(recorder, server, instance, peer)
        self._on_execution = on_execution

    def begins(self, header: Header, sequence: int, attempt: int) -> None:
        super().begins(header, sequence, attempt)
        if header.form != PayloadForm.TABLES:  # a reduction's partial results are not messages of the user
            self._on_execution(*_identify(header, sequence))


def _identify(header: Header, sequence: int) -> tuple[Hashable, Hashable]:
    part = tuple(split.position for split in sequence.path) if isinstance(sequence, Part) else ()
    step = header.target, int(header.task), part
    if (located := _locate(header, sequence)) is not None:
        batch, index = located
        metadata, payload = metadata_of(batch, index), batch.payloads[index]
        # A task or a named job's record keeps its id, but not its job and sequence, when its sender is replaced.
        if id := metadata.id_of(int(sequence)):
            checksum = crc32(payload) if isinstance(payload, bytes) else 0  # a stream's requests share their ids
            return (metadata.origin, id), (*step, metadata.first_stage + header.stage, checksum)
    return (header.job, int(sequence)), (*step, header.stage, crc32(header.metadata))


def _locate(header: Header, sequence: int) -> tuple[Batch, int] | None:
    """Return a starting message's batch and index, or None if it has no metadata or runs in a child process."""
    work = CURRENT.get()
    if work is None or work.batch.header is not header or not (header.metadata or work.batch.metadata):
        return None
    sequences = work.batch.sequences
    if sequences[work.index] == sequence:
        return work.batch, work.index
    return (work.batch, sequences.index(sequence)) if sequence in sequences else None
