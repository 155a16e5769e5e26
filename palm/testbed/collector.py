"""Merges the reports from all processes of a scenario that runs on real processes: events, the effects of faults, and
the outcomes of jobs.
"""

from __future__ import annotations

from typing import Any

from palm.core.ledger import Ledger
from palm.core.message import JobId, Peer
from palm.scenario.run.task_lineage import Lineage
from palm.sim.history import Received, belongs_to_job
from palm.sim.linearizable import Operation
from palm.sim.recorder import Recorder
from palm.testbed.outbox import format_job_id


class Collector:
    """Accumulates the reports that the processes under test send to the scenario runner. Processes are identified by
    their peer IDs.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.ended: set[str] = set()
        """The names of the jobs that have finished. If several clients share a job, each client's share has its own
        name.
        """
        self.calling_servers: set[str] = set()
        """The names of the servers whose functions call other servers. Injected network faults do not apply to calls
        made from inside a function.
        """
        self.journal_users: set[str] = set()
        """The names of the servers that have opened a journal."""
        self.parent_instances: set[str] = set()
        """The names of the instances that have started a child process."""
        self.lineage = Lineage()
        self.ledgers: dict[str, Ledger] = {}
        self.received: dict[str, list[Received]] = {}
        self._recorder = recorder
        self._jobs: dict[JobId, str] = {}
        self._job_names: dict[str, str] = {}
        self._hits: dict[Peer, dict[str, int]] = {}
        self._operations: dict[Peer, list[tuple[str, Operation]]] = {}

    @property
    def operations(self) -> dict[str, list[Operation]]:
        """The key-value store operations that clients have reported, grouped by the ID of the scenario's store
        workload.
        """
        by_workload: dict[str, list[Operation]] = {}
        for reported in self._operations.values():
            for workload, operation in reported:
                by_workload.setdefault(workload, []).append(operation)
        return by_workload

    def callers(self, job: str) -> set[Peer]:
        """Return the peer IDs of the clients that run the given job."""
        return {job_id.client for job_id, part in self._jobs.items() if belongs_to_job(part, job)}

    def hits(self, step: str) -> int:
        """Return how many times a step of the fault script has had an effect, in all processes together."""
        return sum(counts.get(step, 0) for counts in self._hits.values())

    def on_report(self, peer: Peer, kind: str, body: Any) -> None:
        """Handle one report from a process."""
        match kind:
            case "entries":
                for entry in body:
                    self._recorder.append(entry._replace(job=self._job_names.get(entry.job, entry.job)))
            case "hits":
                self._hits[peer] = body
            case "jobs":
                self._jobs |= body
                self._job_names = {format_job_id(job_id): part for job_id, part in self._jobs.items()}
            case "ended":
                self.ended.update(body)
            case "nested":
                self.calling_servers.add(body)
            case "journal":
                self.journal_users.add(body)
            case "enqueued":
                self.lineage.add(body)
            case "parent":
                self.parent_instances.add(body)
            case "ledgers":
                self.ledgers |= body
            case "received":
                self.received |= body
            case "operations":
                self._operations[peer] = body
