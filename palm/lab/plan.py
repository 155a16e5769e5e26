"""Capacity planning: simulates one scenario with several values of one parameter, such as the number of workers.

For each value, the result gives the latency and the throughput. Throughput is measured from the time the first message
is sent until the last one is delivered.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from itertools import islice, product
from statistics import median
from typing import Iterator, Sequence

from palm.errors import HarnessError, ScenarioError, did_you_mean
from palm.lab.fit import knee, quantile
from palm.lab.sweep import parallel_map
from palm.scenario.checks.verdict import Verdict, message_spans
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.scenario.units import Rate, S
from palm.sim.history import EntryKind, History, belongs_to_job

SERVER_KEYS = ("workers", "instances")
JOB_KEYS = ("window", "rate")
KEYS = (*SERVER_KEYS, *JOB_KEYS)
MAX_VALUES = 200
_MAX_VALUE = {"workers": 1_024, "instances": 10_000, "window": 1_000_000, "rate": 10_000_000}


@dataclass(frozen=True, slots=True, kw_only=True)
class Vary:
    """The parameter that capacity planning varies, and the values to try. `owner` names the server or job that the
    parameter belongs to.
    """

    key: str
    owner: str
    values: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanPoint:
    """The results for one value of the varied parameter, as medians over all seeds. Times are in ns."""

    value: int
    throughput: float
    """Messages delivered per second."""
    p50: int
    p99: int
    delivered: int
    expected: int
    """The number of messages that the jobs were meant to send. If fewer messages were delivered, the measurements
    describe only part of the intended load.
    """
    verdict: Verdict
    """The worst verdict that the scenario's checks gave in any simulation run with this value of the varied
    parameter.
    """

    @property
    def is_complete(self) -> bool:
        """Whether all messages were delivered and all of the scenario's checks passed."""
        return self.delivered >= self.expected and self.verdict is Verdict.HOLDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The results of capacity planning, in ascending order of the varied parameter."""

    vary: Vary
    points: tuple[PlanPoint, ...]

    @property
    def knee(self) -> int | None:
        """The parameter value beyond which throughput levels off, or None if throughput keeps growing or does not grow
        at all.
        """
        at = knee([(float(point.value), point.throughput) for point in self.points])
        return None if at is None else round(at)


# -- parameters -------------------------------------------------------------------------------------------------------


def parse_vary(text: str, scenario: Scenario, file: str) -> Vary:
    """Parse the argument of `--vary`, such as `workers=1..16`, `count.workers=1,2,4` or `main.rate=100..1000:100`.
    Raises ScenarioError if it is invalid.
    """
    name, equals, values = text.partition("=")
    owner, dot, key = name.strip().rpartition(".")
    if not equals or key not in KEYS:
        expected = f"one of {', '.join(KEYS)}, as in workers=1..16"
        hint = ": its values are missing" if key in KEYS else did_you_mean(key, KEYS)
        raise ScenarioError(f"{file}: --vary: expected {expected}, found {text!r:.100}{hint}")
    kind, known = (
        ("server", tuple(scenario.world.servers))
        if key in SERVER_KEYS
        else ("job", tuple(job.id for job in scenario.load))
    )
    if not dot:
        if len(known) > 1:
            raise ScenarioError(
                f"{file}: --vary: {key} of which {kind}? Write {known[0]}.{key}=... (it has {', '.join(known)})"
            )
        owner = known[0]
    if owner not in known:
        hint = did_you_mean(owner, known) or f" (it has {', '.join(known)})"
        raise ScenarioError(f"{file}: --vary: expected a {kind} of this scenario, found {owner!r:.100}{hint}")
    if key == "workers" and scenario.world.servers[owner].run.parallel is None:
        raise ScenarioError(
            f"{file}: --vary: expected {owner}.instances: a base class of {owner} is not in its file, so it is unknown "
            "whether it is a parallel server, which needs an extra process as leader"
        )
    return Vary(key=key, owner=owner, values=_parse_values(values.strip(), key, file))


def _parse_values(text: str, key: str, file: str) -> tuple[int, ...]:
    span, colon, step = text.removesuffix("/s").partition(":")
    first, dots, last = span.partition("..")
    try:
        if dots:
            values = list(
                range(_parse_positive(first), _parse_positive(last) + 1, _parse_positive(step) if colon else 1)
            )
        else:
            values = [_parse_positive(item) for item in text.split(",")]
    except ValueError as error:
        raise ScenarioError(
            f"{file}: --vary: {key}: expected 1..16, 1..16:5 or 1,2,4,8 (whole numbers from 1), found {text!r:.100}"
        ) from error
    if not values:
        raise ScenarioError(f"{file}: --vary: {key}: the range {text} is empty: its start is after its end")
    if len(values) > MAX_VALUES:
        raise ScenarioError(
            f"{file}: --vary: {key}: {text} has {len(values)} values, but the limit is {MAX_VALUES}: "
            f"add a step, as in {text}:{-(-len(values) // MAX_VALUES)}"
        )
    if max(values) > _MAX_VALUE[key]:
        raise ScenarioError(f"{file}: --vary: {key}: expected at most {_MAX_VALUE[key]}, found {max(values)}")
    return tuple(sorted(set(values)))


def _parse_positive(text: str) -> int:
    text = text.strip().removesuffix("/s")
    if not text.isascii() or not text.isdecimal() or len(text) > 9 or int(text) < 1:
        raise ValueError
    return int(text)


def with_value(scenario: Scenario, key: str, owner: str, value: int) -> Scenario:
    """Return a copy of the scenario with the parameter set to `value`."""
    if key in SERVER_KEYS:
        workers, instances = (value, None) if key == "workers" else (None, value)
        server = replace(scenario.world.servers[owner], workers=workers, instances=instances)
        return replace(scenario, world=replace(scenario.world, servers={**scenario.world.servers, owner: server}))
    rate, window = (Rate(value, S), None) if key == "rate" else (None, value)
    jobs = (replace(job, rate=rate, window=window) if job.id == owner else job for job in scenario.load)
    return replace(scenario, load=tuple(jobs))


# -- runs -------------------------------------------------------------------------------------------------------------


def plan(path: str, vary: Vary, seeds: Sequence[int], *, job: str = "", jobs: int = 1) -> Iterator[PlanPoint]:
    """Simulate the scenario with each value of the varied parameter, in ascending order, and yield the results for each
    value. Raises HarnessError or ScenarioError.
    """
    points = parallel_map(partial(_run_trial, path, vary, job), product(vary.values, seeds), jobs)
    while same_value := list(islice(points, len(seeds))):
        yield _median_point(same_value)


def _run_trial(path: str, vary: Vary, job: str, trial: tuple[int, int]) -> PlanPoint:
    """Simulate the scenario with one parameter value and one seed, and measure `job`, or all jobs if it is empty."""
    value, seed = trial
    scenario = with_value(load(path), vary.key, vary.owner, value)
    result = run(scenario, seed)
    expected = sum(block.messages.count * block.clients for block in scenario.load if job in ("", block.id))
    return measure_run(result.history, value, job, result.verdict, expected)


_COMPLETIONS = (EntryKind.DELIVERED, EntryKind.ABSORBED)
"""The events that mark a message as complete. In a job that reduces its messages to one value, a message is complete
once its result has been combined into a partial result.
"""


def measure_run(history: History, value: int, job: str, verdict: Verdict, expected: int) -> PlanPoint:
    """Compute the throughput and latency of one run. Raises HarnessError if no message was delivered."""
    spans = message_spans(history, job, *_COMPLETIONS)
    if not spans:
        raise HarnessError(
            f"with the value {value}, no message was delivered in {history.end_ns / S:g} s of simulated time "
            "(raise clock.limit, or investigate with `palm simulate`)"
        )
    latencies = sorted(span.end - span.start for span in spans)
    sent = (entry for entry in history.entries if entry.kind is EntryKind.SENT)
    first = next(entry.at for entry in sent if not job or belongs_to_job(entry.job, job))
    return PlanPoint(
        value=value,
        throughput=len(latencies) * S / max(1, spans[-1].end - first),
        p50=quantile(latencies, 0.5),
        p99=quantile(latencies, 0.99),
        delivered=len(latencies),
        expected=expected,
        verdict=verdict,
    )


def _median_point(points: Sequence[PlanPoint]) -> PlanPoint:
    return PlanPoint(
        value=points[0].value,
        throughput=median(point.throughput for point in points),
        p50=round(median(point.p50 for point in points)),
        p99=round(median(point.p99 for point in points)),
        delivered=min(point.delivered for point in points),
        expected=points[0].expected,
        verdict=max((point.verdict for point in points), key=lambda verdict: verdict.severity),
    )
