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
        self.touched: dict[str, int] = {}
        """For each step of the fault script, except network faults, the number of times that the step had an effect."""
        self.ended: set[str] = set()
        """The names of the jobs that have finished. If several clients share a job, each client's share has its own
        name.
        """
        self.cancelled: dict[str, int] = {}
        """For each cancelled job, the number of messages that were still incomplete."""
        self.nested: set[str] = set()
        """The names of the servers whose functions call other servers. Injected network faults do not apply to calls
        made from inside a function.
        """
        self.ledgers: dict[str, Ledger] = {}
        self.received: dict[str, list[Received]] = {}
        self._recorder = recorder
        self._jobs: dict[str, str] = {}
        self._bitten: dict[Peer, dict[str, int]] = {}
        self._operations: dict[Peer, list[tuple[str, Operation]]] = {}

    @property
    def operations(self) -> dict[str, list[Operation]]:
        """The key-value store operations that clients have reported, grouped by the ID of the scenario's store
        workload.
        """
        found: dict[str, list[Operation]] = {}
        for told in self._operations.values():
            for use, operation in told:
                found.setdefault(use, []).append(operation)
        return found

    def callers(self, job: str) -> set[Peer]:
        """Return the peer IDs of the clients that run the given job."""
        return {parse_job_id(one).client for one, part in self._jobs.items() if belongs_to_job(part, job)}

    def on_report(self, peer: Peer, word: str, what: Any) -> None:
        """Handle one report from a process."""
        match word:
            case "entries":
                for row in what:
                    entry = entry_of(row)
                    self._recorder.append(entry._replace(job=self._jobs.get(entry.job, entry.job)))
            case "bitten":
                self._add_bites(what, self._bitten.get(peer, {}))
                self._bitten[peer] = what
            case "jobs":
                self._jobs |= what
            case "ended":
                self.ended.update(what)
            case "cancelled":
                job, count = what
                self.cancelled[job] = count
            case "nested":
                self.nested.add(what)
            case "ledgers":
                self.ledgers |= {job: Ledger(*row) for job, row in what.items()}
            case "received":
                self.received |= {job: [_received(*row) for row in rows] for job, rows in what.items()}
            case "operations":
                self._operations[peer] = [(use, operation_of(row)) for use, row in what]

    def _add_bites(self, counts: dict[str, int], before: dict[str, int]) -> None:
        for step, count in counts.items():
            more = count - before.get(step, 0)
            if step in self.rules:
                self.rules[step].hits += more
            else:
                self.touched[step] = self.touched.get(step, 0) + more


def _received(sequence: int, result: str | None, error: str) -> Received:
    return Received(sequence, None if result is None else bytes.fromhex(result), error)
