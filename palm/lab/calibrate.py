"""Derives simulator parameters from a recording of a real run: network delays, the duration and CPU time of function
calls, and PALM's own overhead.

The duration of each function call is split into three parts. CPU time becomes the scenario setting `cpu.handling`, and
time spent blocked becomes the setting `service`. Time spent waiting for a free CPU is discarded, because the simulator
models that wait itself. PALM's overhead is the CPU time that a process used outside function calls. This CPU time is
divided among the frames and messages that the process handled.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from itertools import pairwise
from operator import mul
from typing import Iterator, Sequence

from palm.errors import BadRecord
from palm.lab.fit import QUANTILES, Fitted, fit, fit_costs
from palm.scenario.calibration import VERSION
from palm.scenario.distributions import format_distribution
from palm.scenario.document import quote
from palm.scenario.units import format_duration
from palm.wire.recording import CallEvent, ProcessRecord, delays

MIN_SAMPLES = 50
"""The minimum number of calls or frames needed to estimate a 99th percentile."""
_DIGITS = 4
_MAX_LINE_CHARS = 116


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The CPU time (ns) that PALM itself uses per network frame, per message and per call of a user function.

    `core_usage` shows how accurate these estimates are. For each process, `core_usage` holds two values: PALM's
    measured CPU usage and PALM's estimated CPU usage. Both are fractions of one core, and cover the time during which
    the process was busy.
    """

    frame: int
    message: int
    handover: int
    core_usage: tuple[tuple[float, float], ...]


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
    if not by_server:
        raise BadRecord("the recording contains only clients: record the servers too, with `palm run --record FILE`")
    for name, group in by_server.items():
        if (count := sum(len(process.handled) for process in group)) < MIN_SAMPLES:
            raise BadRecord(
                f"{count} messages of server {name!r} were handled while it was recorded: "
                f"at least {MIN_SAMPLES} are needed "
                "(several hundred are better)"
            )
    delays_ns = list(delays(processes))
    cores = {process.cores for process in processes}
    first = min(call.at_ns for process in processes for call in process.handled)
    last = max(call.at_ns for process in processes for call in process.handled)
    return Calibrated(
        local=_fit_delay(delays_ns, True),
        links=_fit_delay(delays_ns, False),
        cores=cores.pop() if len(cores) == 1 else None,
        servers={name: _fit_server(group) for name, group in by_server.items()},
        clients=_fit_cost(clients) if clients else None,
        seconds=(last - first) / 1e9,
    )


def _fit_delay(delays_ns: list[tuple[bool, int]], local: bool) -> Fitted | None:
    chosen = [time_ns for is_local, time_ns in delays_ns if is_local == local]
    return fit(chosen) if len(chosen) >= MIN_SAMPLES else None


def _fit_server(group: Sequence[ProcessRecord]) -> ServerFit:
    if all(call.cpu_ns < 0 for process in group for call in process.handled):
        times = [call.duration_ns for process in group for call in process.handled]
        return ServerFit(service=fit(times), handling=None, cost=_fit_cost(group))
    return ServerFit(
        service=fit(
            max(0, call.duration_ns - call.cpu_ns - max(0, call.cpu_wait_ns)) for call in _calls_with_cpu_time(group)
        ),
        handling=fit(call.cpu_ns for call in _calls_with_cpu_time(group)),
        cost=_fit_cost(group),
    )


def _calls_with_cpu_time(group: Sequence[ProcessRecord]) -> Iterator[CallEvent]:
    return (call for process in group for call in process.handled if call.cpu_ns >= 0)


@dataclass(frozen=True, slots=True)
class _Interval:
    """One sampling interval in which a process handled messages."""

    duration_ns: int
    cpu_ns: float
    """The CPU time that the process used outside calls of user functions."""
    counts: tuple[float, float, float]
    """The numbers of network frames, messages and function calls that the process handled in this interval."""


def _fit_cost(group: Sequence[ProcessRecord]) -> Cost:
    per_process = [rows for process in group if (rows := list(_busy_intervals(process)))]
    observations = [(row.cpu_ns, row.counts) for rows in per_process for row in rows]
    costs = fit_costs(observations) or (0.0, 0.0, 0.0)
    used = []
    for rows in per_process:
        duration_ns = sum(row.duration_ns for row in rows)
        fitted = sum(sum(map(mul, costs, row.counts)) for row in rows)
        used.append((sum(row.cpu_ns for row in rows) / duration_ns, fitted / duration_ns))
    frame, message, handover = map(round, costs)
    return Cost(frame=frame, message=message, handover=handover, core_usage=tuple(used))


def _busy_intervals(process: ProcessRecord) -> Iterator[_Interval]:
    sample_times = [used.at_ns for used in process.usage]
    ended, user_cpu_ns = [0] * len(sample_times), [0] * len(sample_times)  # per interval, indexed by its end
    for call in process.handled:
        index = bisect_left(sample_times, call.at_ns + call.duration_ns)
        if index < len(sample_times):
            ended[index] += 1
            user_cpu_ns[index] += max(0, call.cpu_ns)
    for index, (before, after) in enumerate(pairwise(process.usage), 1):
        if after.messages > before.messages:
            cpu_ns = after.cpu_ns - before.cpu_ns - user_cpu_ns[index]
            counts = after.frames - before.frames, after.messages - before.messages, ended[index]
            yield _Interval(after.at_ns - before.at_ns, cpu_ns, counts)


# -- output -----------------------------------------------------------------------------------------------------------


def as_yaml(calibration: Calibrated) -> str:
    """Format the estimated parameters as a YAML file that a scenario can include with `calibration: FILE`."""
    lines = [
        f"# Fitted by `palm calibrate` to {calibration.seconds:.1f} s of a real run; a report on the fit is at the end."
    ]
    lines.append(f"palm: {VERSION}")
    if links := _fitted_only(("local", calibration.local), ('"* <-> *"', calibration.links)):
        lines.append("links:")
        for between, fitted in links:
            delay = format_distribution(fitted.best.distribution, _format_rounded)
            lines += _wrap_line(f"  - {{between: {between}, delay: {delay}}}")
    if calibration.cores is not None:
        lines.append(f"cores: {calibration.cores}")
    lines.append("servers:")
    for name, server in calibration.servers.items():
        lines.append(f"  {quote(name)}:")
        lines += _wrap_line(f"    service: {format_distribution(server.service.best.distribution, _format_rounded)}")
        handling = (
            ""
            if server.handling is None
            else f"handling: {format_distribution(server.handling.best.distribution, _format_rounded)}, "
        )
        lines += _wrap_line(f"    cpu: {{{handling}{_cost_text(server.cost)}}}")
    if calibration.clients is not None:
        lines.append(f"clients: {{cpu: {{{_cost_text(calibration.clients)}}}}}")
    lines += ["#", *(f"# {line}".rstrip() for line in report(calibration))]
    return "\n".join(lines) + "\n"


def report(calibration: Calibrated) -> Iterator[str]:
    """Yield the lines of a table that compares the fitted distributions with the measured times."""
    yield f"{'':<24}{'n':>8}  {'p50':>9} {'p90':>9} {'p99':>9} {'max':>9}   distance"
    for label, fitted in _all_fits(calibration):
        measured = (fitted.measured_quantile(share) for share in QUANTILES)
        yield f"{label:<24}{len(fitted.samples):>8}  {' '.join(f'{_ms(ns):>9}' for ns in measured)}   (ms, measured)"
        for time_ns in fitted.fits:
            mark = "*" if time_ns is fitted.best else " "
            quantiles = " ".join(f"{_ms(time_ns.quantile(share)):>9}" for share in QUANTILES)
            yield f"{f'  {mark} {time_ns.kind}':<24}{'':>8}  {quantiles}   {time_ns.ks:.3f}"
    yield "distance: Kolmogorov-Smirnov, from 0 to 1; * is the chosen fit. PALM's own CPU time, in % of one core:"
    for label, cost in [
        *((name, server.cost) for name, server in calibration.servers.items()),
        ("clients", calibration.clients),
    ]:
        if cost is not None:
            pairs = ", ".join(f"{used:.1%} (fitted {fitted:.1%})" for used, fitted in cost.core_usage)
            yield f"  {label}: {_cost_text(cost)}; by process: {pairs or 'no data'}"


def _all_fits(calibration: Calibrated) -> Iterator[tuple[str, Fitted]]:
    yield from _fitted_only(("local link", calibration.local), ("links", calibration.links))
    for name, server in calibration.servers.items():
        yield from _fitted_only((f"{name}: service", server.service), (f"{name}: cpu.handling", server.handling))


def _fitted_only(*labelled: tuple[str, Fitted | None]) -> list[tuple[str, Fitted]]:
    return [(label, fitted) for label, fitted in labelled if fitted is not None]


def _ms(ns: int) -> str:
    return f"{ns / 1e6:.3f}"


def _cost_text(cost: Cost) -> str:
    handover = f"handover: {_format_rounded(cost.handover)}, " if cost.handover else ""
    return f"{handover}frame: {_format_rounded(cost.frame)}, message: {_format_rounded(cost.message)}"


def _format_rounded(ns: int) -> str:
    """Format a duration, rounded to four significant digits."""
    extra_digits = max(0, len(str(ns)) - _DIGITS)
    return format_duration(round(ns, -extra_digits))


def _wrap_line(line: str) -> Iterator[str]:
    """Wrap a long YAML flow mapping over several lines."""
    indent = " " * (len(line) - len(line.lstrip()) + 4)
    while len(line) > _MAX_LINE_CHARS:
        split_at = line.rindex(", ", 0, _MAX_LINE_CHARS) + 1
        yield line[:split_at]
        line = indent + line[split_at:].lstrip()
    yield line
