"""The event log of one process under test. Entries are sent to the scenario runner in batches."""

from __future__ import annotations

from palm.core.message import JobId
from palm.ports.registry import WatchEvent
from palm.sim.kernel import Clock
from palm.sim.recorder import Recorder
from palm.testbed.channel import Channel

FLUSH_DELAY_S, TRIGGER_FLUSH_DELAY_S, IDLE_FLUSH_INTERVAL_S = 0.05, 0.01, 0.5
"""How long a log entry waits for others before it is sent to the scenario runner. The shorter delay applies if a step
of the script waits for an event. A process without new entries reports its state less often, because waking up for
nothing would triple its CPU time.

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
        self._reported: dict[str, object] = {}

    def name_of(self, job: JobId) -> str:
        """Return the name under which a job appears in the event log. A job that another process started appears under
        its job ID. The scenario runner later replaces the ID with the job's name from the scenario file.
        """
        return self.jobs.get(job) or format_job_id(job)

    def flush(self, **state: object) -> None:
        """Send the scenario runner the new log entries, and the parts of `state` that have changed since last time."""
        message = {name: value for name, value in state.items() if value != self._reported.get(name)}
        self._reported = state
        if count := len(self.entries):
            # Other threads may append entries meanwhile, so remove only the entries that are being sent.
            message["entries"] = self.entries[:count]
            del self.entries[:count]
        if message:
            self._channel.send(**message)


def format_job_id(job: JobId) -> str:
    """Format a job ID as text."""
    return f"{job.client}/{job.incarnation}/{job.number}"


def registration_of(change: WatchEvent) -> str:
    """Return a unique ID for a server instance's registration in etcd. The ID consists of the instance's peer ID and
    the etcd revision at which the instance's key was created.
    """
    record = change.record
    return f"{record.key.rpartition('/')[2]}@{record.create_revision}"
