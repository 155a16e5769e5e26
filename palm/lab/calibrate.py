"""Derives simulator parameters from a recording of a real run: network delays, the duration and CPU time of function
calls, and PALM's own overhead.

The duration of each function call is split into three parts. CPU time becomes the scenario setting `cpu.handling`, and
time spent blocked becomes the setting `service`. Time spent waiting for a free CPU is discarded, because the simulator
models that wait itself. PALM's overhead is the CPU time that a process used outside function calls, divided among the
frames and messages that the process handled.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from itertools import pairwise
from operator import mul
from typing import Iterator, Sequence

from palm.errors import BadRecord
from palm.lab.fit import QUANTILES, Fitted, fit, shares
from palm.observe.record import Handled, ProcessRecord, delays
from palm.scenario.calibration import VERSION
from palm.scenario.distributions import written
from palm.scenario.document import quoted
from palm.scenario.units import show_duration

MIN_SAMPLES = 50
"""The minimum number of calls or frames needed to estimate a 99th percentile."""
_DIGITS = 4
_LINE = 116


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The CPU time (ns) that PALM itself uses per network frame, per message and per call of a user function.

    `used` shows how accurate these estimates are. For each process, it holds the measured and the estimated fraction of
    a core that PALM used while the process was busy.
    """

    frame: int
    message: int
    handover: int
    used: tuple[tuple[float, float], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerFit:
    """The timing parameters estimated for one server.

    `handling` is the CPU time of the server's functions, or None if that time cannot be separated from PALM's own
    overhead (`cost`).
    """

    service: Fitted
    handling: Fitted | None
    cost: Cost


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibrated:
    """The simulator parameters estimated from a recording. `local` is the network delay within one host, and `links` is
    the delay between hosts.
    """

    local: Fitted | None
    links: Fitted | None
    cores: int | None
    servers: dict[str, ServerFit]
    clients: Cost | None
    seconds: float
    """The time from the first recorded call of a user function to the last."""


def calibrate(processes: Sequence[ProcessRecord]) -> Calibrated:
    """Estimate simulator parameters from the recordings of real processes. Raises BadRecord if there is too little
    data.
    """
    by_server: dict[str, list[ProcessRecord]] = {}
    for process in processes:
        by_server.setdefault(process.server, []).append(process)
    clients = by_server.pop("", [])
    handled = {name: sum(len(one.handled) for one in group) for name, group in by_server.items()}
    if not by_server:
        raise BadRecord("the recording contains only clients: record the servers too, with `palm run --record FILE`")
    for name, count in handled.items():
        if count < MIN_SAMPLES:
            raise BadRecord(
                f"{count} messages of server {name!r} were handled while it was recorded: "
                f"at least {MIN_SAMPLES} are needed "
                "(several hundred are better)"
            )
    took = list(delays(processes))
    cores = {process.cores for process in processes}
    first = min(one.at for process in processes for one in process.handled)
    last = max(one.at for process in processes for one in process.handled)
    return Calibrated(
        local=_delay(took, True),
        links=_delay(took, False),
        cores=cores.pop() if len(cores) == 1 else None,
        servers={name: _server(group) for name, group in by_server.items()},
        clients=_cost(clients) if clients else None,
        seconds=(last - first) / 1e9,
    )


def _delay(took: list[tuple[bool, int]], local: bool) -> Fitted | None:
    chosen = [one for is_local, one in took if is_local == local]
    return fit(chosen) if len(chosen) >= MIN_SAMPLES else None


def _server(group: Sequence[ProcessRecord]) -> ServerFit:
    if all(one.computed < 0 for process in group for one in process.handled):
        times = [one.took for process in group for one in process.handled]
        return ServerFit(service=fit(times), handling=None, cost=_cost(group))
    return ServerFit(
        service=fit(max(0, one.took - one.computed - max(0, one.waited)) for one in _known(group)),
        handling=fit(one.computed for one in _known(group)),
        cost=_cost(group),
    )


def _known(group: Sequence[ProcessRecord]) -> Iterator[Handled]:
    return (one for process in group for one in process.handled if one.computed >= 0)


@dataclass(frozen=True, slots=True)
class _Row:
    """One sampling interval in which a process handled messages."""

    lasted: int
    spent: float
    """The CPU time that the process used outside calls of user functions."""
    carried: tuple[float, float, float]
    """The number of frames, messages and function calls."""


def _cost(group: Sequence[ProcessRecord]) -> Cost:
    each = [rows for process in group if (rows := list(_busy(process)))]
    spent = [(row.spent, row.carried) for rows in each for row in rows]
    costs = shares(spent) or (0.0, 0.0, 0.0)
    used = []
    for rows in each:
        lasted = sum(row.lasted for row in rows)
        fitted = sum(sum(map(mul, costs, row.carried)) for row in rows)
        used.append((sum(row.spent for row in rows) / lasted, fitted / lasted))
    frame, message, handover = map(round, costs)
    return Cost(frame=frame, message=message, handover=handover, used=tuple(used))


def _busy(process: ProcessRecord) -> Iterator[_Row]:
    moments = [one.at for one in process.used]
    ended, ran = [0] * len(moments), [0] * len(moments)  # per interval, indexed by its end
    for one in process.handled:
        at = bisect_left(moments, one.at + one.took)
        if at < len(moments):
            ended[at] += 1
            ran[at] += max(0, one.computed)
    for at, (before, after) in enumerate(pairwise(process.used), 1):
        if after.messages > before.messages:
            spent = after.computed - before.computed - ran[at]
            carried = after.frames - before.frames, after.messages - before.messages, ended[at]
            yield _Row(after.at - before.at, spent, carried)


# -- output -----------------------------------------------------------------------------------------------------------


def as_yaml(found: Calibrated) -> str:
    """Format the estimated parameters as a YAML file that a scenario can include with `calibration: FILE`."""
    lines = [f"# Fitted by `palm calibrate` to {found.seconds:.1f} s of a real run; a report on the fit is at the end."]
    lines.append(f"palm: {VERSION}")
    links = [("local", found.local), ('"* <-> *"', found.links)]
    if any(fitted is not None for _, fitted in links):
        lines.append("links:")
        for between, fitted in links:
            if fitted is not None:
                lines += _wrapped(f"  - {{between: {between}, delay: {written(fitted.best.distribution, _time)}}}")
    if found.cores is not None:
        lines.append(f"cores: {found.cores}")
    lines.append("servers:")
    for name, server in found.servers.items():
        lines.append(f"  {quoted(name)}:")
        lines += _wrapped(f"    service: {written(server.service.best.distribution, _time)}")
        handling = "" if server.handling is None else f"handling: {written(server.handling.best.distribution, _time)}, "
        lines += _wrapped(f"    cpu: {{{handling}{_cost_text(server.cost)}}}")
    if found.clients is not None:
        lines.append(f"clients: {{cpu: {{{_cost_text(found.clients)}}}}}")
    lines += ["#", *(f"# {line}".rstrip() for line in report(found))]
    return "\n".join(lines) + "\n"


def report(found: Calibrated) -> Iterator[str]:
    """Yield the lines of a table that compares the fitted distributions with the measured times."""
    yield f"{'':<24}{'n':>8}  {'p50':>9} {'p90':>9} {'p99':>9} {'max':>9}   distance"
    for what, fitted in _all(found):
        measured = (fitted.measured(share) for share in QUANTILES)
        yield f"{what:<24}{len(fitted.samples):>8}  {' '.join(f'{_ms(one):>9}' for one in measured)}   (ms, measured)"
        for one in fitted.fits:
            mark = "*" if one is fitted.best else " "
            quantiles = " ".join(f"{_ms(one.at(share)):>9}" for share in QUANTILES)
            yield f"{f'  {mark} {one.kind}':<24}{'':>8}  {quantiles}   {one.ks:.3f}"
    yield "distance: Kolmogorov-Smirnov, from 0 to 1; * is the chosen fit. PALM's own CPU time, in % of one core:"
    for what, cost in [*((name, server.cost) for name, server in found.servers.items()), ("clients", found.clients)]:
        if cost is not None:
            pairs = ", ".join(f"{used:.1%} (fitted {fitted:.1%})" for used, fitted in cost.used)
            yield f"  {what}: {_cost_text(cost)}; by process: {pairs or 'no data'}"


def _all(found: Calibrated) -> Iterator[tuple[str, Fitted]]:
    for what, fitted in (("local link", found.local), ("links", found.links)):
        if fitted is not None:
            yield what, fitted
    for name, server in found.servers.items():
        yield f"{name}: service", server.service
        if server.handling is not None:
            yield f"{name}: cpu.handling", server.handling


def _ms(ns: int) -> str:
    return f"{ns / 1e6:.3f}"


def _cost_text(cost: Cost) -> str:
    handover = f"handover: {_time(cost.handover)}, " if cost.handover else ""
    return f"{handover}frame: {_time(cost.frame)}, message: {_time(cost.message)}"


def _time(ns: int) -> str:
    """Format a duration, rounded to four significant digits."""
    more = max(0, len(str(ns)) - _DIGITS)
    return show_duration(round(ns, -more))


def _wrapped(line: str) -> Iterator[str]:
    """Wrap a long YAML flow mapping over several lines."""
    indent = " " * (len(line) - len(line.lstrip()) + 4)
    while len(line) > _LINE:
        at = line.rindex(", ", 0, _LINE) + 1
        yield line[:at]
        line = indent + line[at:].lstrip()
    yield line
