"""`palm top`: shows the cluster's activity in a terminal, refreshed until Ctrl-C."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from typing import TYPE_CHECKING, Iterator, Sequence

from palm.cli.cluster import open_client
from palm.cli.options import add_log_options, add_registry_options
from palm.cli.parser import CommandParser
from palm.cli.ps import PIPE_WIDTH, format_age, leader_notes
from palm.core.text.printable import one_line
from palm.runtime.client.activity import Activity, FunctionRate, last_errors
from palm.runtime.client.observer import observe
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus

if TYPE_CHECKING:
    from rich.console import Group
    from rich.text import Text


MAX_PROBLEMS = 8
"""The maximum number of problems that `palm top` shows, so that the table of functions stays on the screen. `palm ps`
shows all problems.
"""

MAX_ERRORS = 5
MAX_JOBS = 5


def add_arguments(parser: CommandParser) -> None:
    add_registry_options(parser)
    add_log_options(parser)


def run(args: argparse.Namespace) -> int:
    """Show the cluster's activity until Ctrl-C. Returns exit code 0, or 1 if the registry is unavailable."""
    from rich.console import Console
    from rich.live import Live

    try:
        with open_client(args) as client:
            activity = Activity()

            def refresh() -> Group:
                observation = client.operate(observe)
                activity.record(observation.instances, time.monotonic())
                return screen(observation.instances, activity.rates(), args.namespace, observation.jobs())

            refresh()  # rates need two observations
            if not sys.stdout.isatty():
                Console(width=PIPE_WIDTH, highlight=False).print(refresh())
                return 0
            with Live(refresh(), console=Console(highlight=False), screen=True, auto_refresh=False) as live:
                while True:
                    live.update(refresh(), refresh=True)
    except KeyboardInterrupt:
        return 0


def screen(
    statuses: list[InstanceStatus], rates: list[FunctionRate], namespace: str, jobs: Sequence[RunningJob] = ()
) -> Group:
    from rich.console import Group
    from rich.markup import escape
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("function", overflow="fold")
    for name in ("in flight", "messages/s", "errors/s", "queue ms", "p50 ms", "p99 ms"):
        table.add_column(name, justify="right", no_wrap=True)
    has_answers = any(rate.application_errors for rate in rates)
    if has_answers:
        table.add_column("4xx/s", justify="right", no_wrap=True)
    for rate in sorted(rates, key=lambda rate: (-(rate.rate or 0), -rate.in_flight)):
        table.add_row(
            escape(one_line(f"{rate.server}.{rate.function or '*'}")),
            f"{rate.in_flight:,}",
            *(_number(value) for value in (rate.rate, rate.errors, rate.queue_ms, rate.p50_ms, rate.p99_ms)),
            *([_number(rate.application_errors)] if has_answers else []),
        )
    states = Counter(status.state for status in statuses)
    count = f"{len(statuses)} instance{'s' * (len(statuses) != 1)}"
    heading = f"{namespace}: {count}" + "".join(f", {states[state]} {state}" for state in sorted(states))
    errors = [
        Text(one_line(f"{format_age(error.ago_s)} ago, {error.server}.{error.function}: {error.text}"))
        for error in last_errors(statuses)[:MAX_ERRORS]
    ]
    return Group(
        Text(one_line(heading)),
        *map(Text, _problems(statuses)),
        Text(),
        table,
        *_section("jobs", list(map(Text, _jobs(jobs)))),
        *_section("last errors", errors),
    )


def _section(heading: str, lines: list[Text]) -> list[Text]:
    from rich.text import Text

    return [Text(), Text(heading, "bold"), *lines] if lines else []


def _jobs(jobs: Sequence[RunningJob]) -> Iterator[str]:
    for job in jobs[:MAX_JOBS]:
        summary = f"{job.job.route}, of {job.name} on {job.host}, for {format_age(job.job.ran_s)}"
        yield one_line(f"{summary}: {job.progress}; {job.explanation}")
    if len(jobs) > MAX_JOBS:
        yield f"and {len(jobs) - MAX_JOBS} more: palm why"


def _problems(statuses: list[InstanceStatus]) -> Iterator[str]:
    lines = [
        *leader_notes(statuses),
        *(f"{status.instance.server} {status.instance.peer}: {status.detail}" for status in statuses if status.detail),
    ]
    yield from map(one_line, lines[:MAX_PROBLEMS])
    if len(lines) > MAX_PROBLEMS:
        yield f"and {len(lines) - MAX_PROBLEMS} more: palm ps"


def _number(value: float | None) -> str:
    """Format a number with two significant digits if it is below 10, and otherwise as a whole number."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 10 or not value else f"{value:.2g}"
