"""Merges the reports from all processes of a scenario that runs on real processes: events, the effects of faults, and
the outcomes of jobs.
"""

from __future__ import annotations

from typing import Any

from palm.core.message import Peer
from palm.observe.ledger import Ledger
from palm.real.outbox import entry_of, operation_of, parse_job_id
from palm.sim.history import Received, belongs_to_job
from palm.sim.linearizable import Operation
from palm.sim.network import Rule
from palm.sim.recorder import Recorder


class Collector:
    """Accumulates the reports that the processes under test send to the scenario runner. Processes are identified by
    their peer IDs.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.rules: dict[str, Rule] = {}
        """The network fault, such as loss or delay, that each step of the fault script injects. Each process applies
        these faults to its own traffic.
        """
        self.affected_counts: dict[str, int] = {}
        """How many times each step of the fault script had an effect. Steps that inject network faults are not
        included.
        """
        self.ended: set[str] = set()
        """The names of the jobs that have finished. If several clients share a job, each client's share has its own
        name.
        """
        self.cancelled: dict[str, int] = {}
        """For each cancelled job, the number of messages that were still incomplete."""
        self.calling_servers: set[str] = set()
        """The names of the servers whose functions call other servers. Injected network faults do not apply to calls
        made from inside a function.
        """
        self.ledgers: dict[str, Ledger] = {}
        self.received: dict[str, list[Received]] = {}
        self._recorder = recorder
        self._jobs: dict[str, str] = {}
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
        return {parse_job_id(value).client for value, part in self._jobs.items() if belongs_to_job(part, job)}

    def on_report(self, peer: Peer, kind: str, body: Any) -> None:
        """Handle one report from a process."""
        match kind:
            case "entries":
                for row in body:
                    entry = entry_of(row)
                    self._recorder.append(entry._replace(job=self._jobs.get(entry.job, entry.job)))
            case "hits":
                self._add_hits(body, self._hits.get(peer, {}))
                self._hits[peer] = body
            case "jobs":
                self._jobs |= body
            case "ended":
                self.ended.update(body)
            case "cancelled":
                job, count = body
                self.cancelled[job] = count
            case "nested":
                self.calling_servers.add(body)
            case "ledgers":
                self.ledgers |= {job: Ledger(*row) for job, row in body.items()}
            case "received":
                self.received |= {job: [_received(*row) for row in rows] for job, rows in body.items()}
            case "operations":
                self._operations[peer] = [(workload, operation_of(row)) for workload, row in body]

    def _add_hits(self, counts: dict[str, int], before: dict[str, int]) -> None:
        for step, count in counts.items():
            added = count - before.get(step, 0)
            if step in self.rules:
                self.rules[step].hits += added
            else:
                self.affected_counts[step] = self.affected_counts.get(step, 0) + added


def _received(sequence: int, result: str | None, error: str) -> Received:
    return Received(sequence, None if result is None else bytes.fromhex(result), error)
