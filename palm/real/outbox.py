"""The event log of one process under test. Entries are sent to the scenario runner in batches."""

from __future__ import annotations

from typing import Any, Mapping

from palm.core.message import JobId, Peer
from palm.ports.registry import WatchEvent
from palm.real.channel import Channel
from palm.sim.history import Entry, EntryKind
from palm.sim.kernel import Clock
from palm.sim.linearizable import Operation
from palm.sim.network import Rule
from palm.sim.recorder import Recorder

FLUSH_INTERVAL_S = 0.01
"""The interval in seconds at which log entries are sent to the scenario runner.

A server that is killed can lose the entries that it has not sent yet. Losing a server's entries does not affect the
scenario's checks. The checks rely on the clients' entries, and clients are never killed.
"""


class Outbox(Recorder):
    """A `Recorder` that sends its entries to the scenario runner. Any thread may add entries; `flush` runs on the event
    loop.
    """

    def __init__(self, clock: Clock, channel: Channel) -> None:
        super().__init__(clock)
        self._channel = channel
        self._hits: dict[str, int] = {}
        self._failures = 0

    def name_of(self, job: JobId) -> str:
        """Return the name under which a job appears in the event log. A job that another process started appears under
        its job ID. The scenario runner later replaces the ID with the job's name from the scenario file.
        """
        return self.jobs.get(job) or format_job_id(job)

    def flush(self, rules: Mapping[str, Rule], affected_counts: Mapping[str, int], failures: int) -> None:
        """Send new log entries to the scenario runner. Also send the counts of injected faults and of failed registry
        calls, if those counts have changed.
        """
        message: dict[str, object] = {}
        if count := len(self.entries):
            # Other threads may append entries meanwhile, so remove only the entries that are being sent.
            message["entries"] = [_row(entry) for entry in self.entries[:count]]
            del self.entries[:count]
        hits = {name: rule.hits for name, rule in rules.items()} | dict(affected_counts)
        if hits != self._hits:
            message["hits"] = self._hits = hits
        if failures != self._failures:
            message["failures"] = self._failures = failures
        if message:
            self._channel.send(**message)


def format_job_id(job: JobId) -> str:
    """Format a job ID as text."""
    return f"{job.client}/{job.incarnation}/{job.number}"


def parse_job_id(text: str) -> JobId:
    """Parse a job ID from the text that `format_job_id` returns."""
    client, incarnation, number = text.split("/")
    return JobId(Peer(client), int(incarnation), int(number))


def registration_of(change: WatchEvent) -> str:
    """Return a unique ID for a server instance's registration in etcd. The ID consists of the instance's peer ID and
    the etcd revision at which the instance's key was created.
    """
    record = change.record
    return f"{record.key.rpartition('/')[2]}@{record.create_revision}"


def entry_of(row: list[object]) -> Entry:
    """Rebuild a log entry from the JSON list in which a process sent it to the scenario runner."""
    at, kind, *rest = row
    return Entry(at, EntryKind(kind), *rest)  # type: ignore[arg-type]  # written by `_row`


def row_of(operation: Operation) -> list[object]:
    """Convert a client's store operation to a JSON-compatible list."""
    row: list[object] = list(operation)
    return [{"hex": item.hex()} if isinstance(item, bytes) else item for item in row]


def operation_of(row: list[Any]) -> Operation:
    """Rebuild an operation from the output of `row_of`."""
    values: list[Any] = [bytes.fromhex(item["hex"]) if isinstance(item, dict) else item for item in row]
    return Operation(*values)


def _row(entry: Entry) -> list[object]:
    return [entry.at, entry.kind.value, *entry[2:]]
