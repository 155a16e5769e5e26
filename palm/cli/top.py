"""`palm top`: shows the present work of the cluster in a terminal, until Ctrl-C."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Iterator, Sequence

from palm.cli.cluster import open_client, say_error
from palm.cli.options import add_log_options, add_registry_options
from palm.cli.ps import PIPE_WIDTH, age, leaderless
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.runtime.client.activity import Activity, FunctionRate, last_errors
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus

if TYPE_CHECKING:
    from rich.console import Group
    from rich.text import Text

ABOUT = SUBCOMMANDS["top"]

TROUBLES_SHOWN = 8
"""More would push the functions off the screen. `palm ps` shows all."""

ERRORS_SHOWN = 5
JOBS_SHOWN = 5


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("top", help=ABOUT, description=ABOUT)
    add_registry_options(parser)
    add_log_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """0, also after Ctrl-C; 1: the registry cannot be asked."""
    from rich.console import Console
    from rich.live import Live

    try:
        with open_client(args) as client:
            activity = Activity()

            def look() -> Group:
                standings = client.survey()
                activity.record(standings, time.monotonic())
                return screen(standings, activity.paces(), args.namespace, client.running_jobs())

            look()  # a rate lies between two
            if not sys.stdout.isatty():
                Console(width=PIPE_WIDTH, highlight=False).print(look())
                return 0
            with Live(look(), console=Console(highlight=False), screen=True, auto_refresh=False) as live:
                while True:
                    live.update(look(), refresh=True)
    except PalmError as error:
        say_error("top", error, debug=args.debug)
        return 1
    except KeyboardInterrupt:
        return 0


def screen(
    standings: list[InstanceStatus], paces: list[FunctionRate], namespace: str, jobs: Sequence[RunningJob] = ()
) -> Group:
    from rich.console import Group
    from rich.markup import escape
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("function", overflow="fold")
    for name in ("in flight", "messages/s", "errors/s", "queue ms", "p50 ms", "p99 ms"):
        table.add_column(name, justify="right", no_wrap=True)
    for pace in sorted(paces, key=lambda one: (-(one.rate or 0), -one.in_flight)):
        table.add_row(
            escape(one_line(f"{pace.server}.{pace.function or '*'}")),
            f"{pace.in_flight:,}",
            *(_number(value) for value in (pace.rate, pace.errors, pace.queue_ms, pace.p50_ms, pace.p99_ms)),
        )
    states = Counter(one.state for one in standings)
    count = f"{len(standings)} instance{'s' * (len(standings) != 1)}"
    heading = f"{namespace}: {count}" + "".join(f", {states[one]} {one}" for one in sorted(states))
    errors = [
        Text(one_line(f"{age(one.ago_s)} ago, {one.server}.{one.function}: {one.text}"))
        for one in last_errors(standings)[:ERRORS_SHOWN]
    ]
    return Group(
        Text(one_line(heading)),
        *map(Text, _troubles(standings)),
        Text(),
        table,
        *_headed("jobs", list(map(Text, _jobs(jobs)))),
        *_headed("last errors", errors),
    )


def _headed(heading: str, lines: list[Text]) -> list[Text]:
    from rich.text import Text

    return [Text(), Text(heading, "bold"), *lines] if lines else []


def _jobs(jobs: Sequence[RunningJob]) -> Iterator[str]:
    for one in jobs[:JOBS_SHOWN]:
        about = f"{one.job.route}, of {one.name} on {one.host}, for {age(one.job.ran_s)}"
        yield one_line(f"{about}: {one.progress}; {one.job.waits}")
    if len(jobs) > JOBS_SHOWN:
        yield f"and {len(jobs) - JOBS_SHOWN} more: palm why"


def _troubles(standings: list[InstanceStatus]) -> Iterator[str]:
    lines = [
        *leaderless([one.as_dict(time.time()) for one in standings]),
        *(f"{one.instance.server} {one.instance.peer}: {one.detail}" for one in standings if one.detail),
    ]
    yield from map(one_line, lines[:TROUBLES_SHOWN])
    if len(lines) > TROUBLES_SHOWN:
        yield f"and {len(lines) - TROUBLES_SHOWN} more: palm ps"


def _number(value: float | None) -> str:
    """The number, with as many digits as are useful."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 10 or not value else f"{value:.2g}"
