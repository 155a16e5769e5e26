"""The actions and checks of `PalmMachine`, as plain functions that any simulator test can call."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Iterator, Mapping, NamedTuple, Sequence, TypeGuard, cast

from palm.client.client import Client
from palm.core.message import JobId
from palm.core.route import RouteText
from palm.errors import ApplicationError, HandlerFailed, PalmError
from palm.messaging.jobs.job import Job, runner_of
from palm.messaging.jobs.result_buffer import Chunk, ReducedIndexes, endings_of
from palm.sim.host import Host
from palm.sim.network import Rule
from palm.testing.simulate import Simulation


class Ending(NamedTuple):
    """The results or the error of one message, and the time at which they reached the client."""

    results: tuple[bytes, ...]
    error: PalmError | None
    at_ns: int


@dataclass(frozen=True, slots=True)
class Sent:
    """A submitted job, with its payloads and its result iterator."""

    payloads: tuple[Any, ...]
    job: Job
    results: Iterator[bytes]
    answers: dict[int, ApplicationError] = field(default_factory=dict, compare=False)
    """The application errors that `results` has skipped so far, by the index of their payload."""
    endings: dict[int, Ending] = field(default_factory=dict, compare=False)
    """The messages that have ended so far, by the index of their payload. With a reduction, only those that failed."""
    drained: list[bytes] = field(default_factory=list, compare=False)
    """A copy of the results that `drain` has returned."""

    @property
    def job_id(self) -> JobId | None:
        """The id that the job's runs have in the timeline, or None if it has not started."""
        runner = runner_of(self.job)
        if runner.engine is None or runner.number is None:
            return None
        return JobId(runner.engine.node.peer, runner.engine.node.incarnation, runner.number)


def send(client: Client, route: RouteText, payloads: Sequence[Any], headers: Mapping[str, str] | None = None) -> Sent:
    """Start a job without waiting for it. Failed messages raise no exception, and only appear in the job's counts."""
    job = client.job(payloads, route, errors="yield", headers=headers)
    answers: dict[int, ApplicationError] = {}

    def is_result(outcome: object) -> TypeGuard[bytes]:
        if (
            isinstance(outcome, HandlerFailed)
            and isinstance(outcome, ApplicationError)
            and outcome.sequence is not None
        ):
            answers[outcome.sequence] = outcome
        return not isinstance(outcome, Exception)

    endings = _record_endings(job)
    return Sent(tuple(payloads), job, filter(is_result, client.submit(job)), answers, endings)


def _record_endings(job: Job) -> dict[int, Ending]:
    """Return a dict that fills as the job's outcomes arrive. `Results.outcomes` would tell only when they were read."""
    runner, endings = runner_of(job), dict[int, Ending]()
    put = runner.buffer.put

    def record_and_put(chunk: Chunk, in_order: bool = True) -> bool:
        if runner.engine is not None and not isinstance(chunk[0], ReducedIndexes):
            now = cast(Host, runner.engine.host).kernel.now
            for sequence, ending in zip(chunk[0], endings_of(chunk, runner.route), strict=True):
                if isinstance(ending, PalmError):
                    endings[sequence] = Ending((), ending, now)
                if isinstance(ending, PalmError) or runner.reduces:
                    continue
                results = (ending,) if isinstance(ending, bytes) else ending
                if runner.decoder is not None:
                    results = tuple(runner.decoder.decode(sequence, result, runner.route[-1]) for result in results)
                endings[sequence] = Ending(results, None, now)
        return put(chunk, in_order)

    runner.buffer.put = record_and_put  # type: ignore[method-assign]  # for this job only
    return endings


def crash(sim: Simulation, who: str) -> None:
    """Kill a server instance, unless it is already down."""
    sim.crash(who)


def restart(sim: Simulation, who: str) -> None:
    """Start an instance, killing it first if it is running."""
    sim.restart(who)


def freeze(sim: Simulation, who: str, seconds: float) -> None:
    """Freeze an instance for some simulated seconds."""
    sim.freeze(who, seconds)


def cut(sim: Simulation, between: str) -> Rule:
    """Drop all traffic on the given network links until `heal` is called."""
    return sim.cut(between)


def heal(sim: Simulation, cuts: Sequence[Rule]) -> None:
    """End network partitions. Partitions that have already ended are ignored."""
    for rule in cuts:
        sim.heal(rule)


def advance(sim: Simulation, seconds: float) -> None:
    """Let simulated time pass."""
    sim.run(seconds)


def drain(sim: Simulation, sent: Sequence[Sent]) -> list[list[bytes]]:
    """Wait for every job to end, and return each job's results in order of arrival."""
    results = [list(job.results) for job in sent]
    for job, received in zip(sent, results, strict=True):
        job.drained.extend(received)
    return results


def ledger_is_exact(sent: Sequence[Sent]) -> None:
    """Assert that each job's message counts add up to the number sent. No message may ever be unaccounted for.

    Args:
        sent: The jobs, as returned by `palm.testing.rules.send`.

    Raises:
        AssertionError: If a job's counts of finished and in-flight messages do not add up to the number sent.
    """
    for job in sent:
        ledger = job.job.ledger
        assert ledger.adds_up, f"the ledger does not add up: {ledger}"


def nothing_is_open(sim: Simulation, sent: Sequence[Sent]) -> None:
    """Assert that every message has finished, and that no process still holds state for a finished job.

    Args:
        sim: The simulation.
        sent: The jobs, as returned by `palm.testing.rules.send`.

    Raises:
        AssertionError: A message is unfinished, or state has leaked.
    """
    for job in sent:
        ledger = job.job.ledger
        assert ledger.in_flight == 0 and ledger.sent == len(job.payloads), f"some messages have not finished: {ledger}"
    leaks = sim.left_open()
    assert leaks == [], f"left open: {'; '.join(leaks)}"
