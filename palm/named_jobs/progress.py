"""The values that pass between a named job and its *sender*, the thread that sends the job's messages to the servers.

The job reads its source, commits the inputs to the journal, and passes them to the sender. The sender reports the
outcomes of finished messages. The job commits these outcomes in the order of the reports, together with the writes to
the sinks. After a restart, the sender again receives every input whose outcome was not committed, in source order.
"""

from __future__ import annotations

from typing import Callable, Mapping, NamedTuple, Sequence

from palm.errors import PalmError
from palm.messaging.jobs.result_buffer import Ending as Ending
from palm.named_jobs.blocks.results import ResultBlock
from palm.payloads.declared import StringForm, convert
from palm.ports.journal import Transaction
from palm.wire.source_record import Record


class Inputs(NamedTuple):
    """Messages that have been read from the source and committed to the journal.

    Attributes:
        sequences: The index of each message in the job, in ascending order.
        ids: The stable id of each message.
        payloads: The encoded payloads. Only a job with a `Dispatcher` may have `RawRows` here.
        forms: The `StringForm` of each payload, one character each, or "" if none of them is a string.
        records: The source's records of the messages (see `palm.named_jobs.source_records`).
        unreadable: The reason for each raw row that has been parsed, and must fail instead of being sent.
    """

    sequences: Sequence[int]
    ids: Sequence[str]
    payloads: Sequence[bytes]
    forms: str = ""
    records: Mapping[int, Record] = {}
    unreadable: Mapping[int, str] = {}

    def payloads_as(self, form: StringForm) -> Sequence[bytes]:
        """Return the payloads, with strings converted to the encoding `form` (plain text or JSON)."""
        if not self.forms or form is StringForm.OTHER:
            return self.payloads
        return [
            convert(payload, StringForm(code), form) for payload, code in zip(self.payloads, self.forms, strict=True)
        ]


class Progress(NamedTuple):
    """Finished messages, results and state changes that must be committed in the same transaction.

    Attributes:
        sequences: The sequence numbers of the finished messages. Each message must be reported exactly once.
        endings: The results or the error of each finished message.
        emitted: `(id, payload)` pairs of results that belong to no single message, such as the totals of time windows.
            A pair may hold an error instead of a payload. `Run.outcomes` and `Run.failures` report such errors.
        form: Whether string results are encoded as plain text or as JSON.
        write: A callback that saves additional state, such as that of a stream. The callback runs on another thread,
            and runs again if the transaction is retried. Any table that the callback writes must reference `palm_jobs
            (id)` with `ON DELETE CASCADE`, so that deleting the job deletes the state.
        ranks: In a stream, the ranks of the results (see `palm.named_jobs.ranks`). The key is the sequence number of
            a message, or the id of an emitted result.
        blocks: The results of further messages, which are not among `sequences`.
    """

    sequences: Sequence[int] = ()
    endings: Sequence[Ending] = ()
    emitted: Sequence[tuple[str, bytes | PalmError]] = ()
    form: StringForm = StringForm.OTHER
    write: Callable[[Transaction], None] | None = None
    ranks: Mapping[int | str, int | tuple[int, ...]] = {}
    blocks: Sequence[ResultBlock] = ()


class CaughtUp(NamedTuple):
    """The state of a source's partition that has been read to its end."""

    sequence: int
    """All of the partition's messages have lower sequence numbers."""
    since: float
    """The monotonic time at which the job reached the end, or minus infinity for a finished source of a `Merge`."""
    is_presumed: bool = False
    """Whether the source has not said that it has nothing, but is waiting, as a generator does between two items."""
    overdue_cutoff: float = float("-inf")
    """A waiting source is *overdue* for a stage that has had no event from it since this monotonic time. Even a stage
    without `idle` then presumes its end.
    """


class JobStopped(Exception):
    """An internal exception that ends the threads of a named job that has failed or was interrupted."""
