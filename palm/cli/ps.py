"""`palm ps`: lists the instances in the cluster and their states."""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import TYPE_CHECKING, Any

from palm.cli.cluster import add_client_options, open_client
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.core.text.printable import one_line
from palm.runtime.client.leaders import find_leaderless
from palm.runtime.client.observer import registry_usage
from palm.runtime.client.survey import BROKEN_STATES, InstanceStatus, role_name
from palm.runtime.registry.quota import quota_warning
from palm.runtime.release import describe_mixed_releases

if TYPE_CHECKING:
    from rich.table import Table


PIPE_WIDTH = 200
_UNLIMITED_WIDTH = 10_000
_NUMERIC_COLUMNS = ("pid", "age", "in flight", "rate/s")
_SECOND_LINE_COLUMNS = {"server": "instance", "host": "pid", "in flight": "rate/s", "state": "role"}


def add_arguments(parser: CommandParser) -> None:
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """List the instances. Returns exit code 1 if the registry is unavailable, and otherwise 0, even if the list is
    empty.
    """
    with open_client(args) as client:
        statuses, usage = client.survey(), client.operate(registry_usage)
    if usage is not None and (warning := quota_warning(usage)):
        print_notice("ps", warning)
    if releases := describe_mixed_releases(status.instance for status in statuses):
        print_notice("ps", f"the cluster runs several releases of PALM: {releases} (--json has that of each)")
    entries = [status.as_dict(time.time()) for status in statuses]
    if args.json:
        print(json.dumps(entries))
    elif entries:
        _print_table(entries, leader_notes(statuses))
    else:
        hint = "start one with `palm run`; a server that is still loading is not listed"
        print_notice("ps", f"no server is registered in namespace {args.namespace!r} ({hint})")
    return 0


def _print_table(entries: list[dict[str, Any]], notes: list[str]) -> None:
    from rich.console import Console

    # Use a generous fixed width when the output is piped, because there is no terminal width to fit.
    console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH, highlight=False)
    console.print(table(entries, console.width))
    for entry in entries:
        if entry["detail"]:
            detail = one_line(f"{entry['server']} {entry['instance']}: {entry['detail']}")
            console.print(detail, markup=False, soft_wrap=True)
    for line in notes:
        console.print(one_line(line), markup=False, soft_wrap=True)


def table(entries: list[dict[str, Any]], width: int) -> Table:
    """Return a table with one line per instance.

    If the terminal is too narrow, each instance takes two lines.
    """
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    columns: dict[str, list[str]] = {
        **{name: [escape(one_line(entry[name])) for entry in entries] for name in ("server", "instance", "host")},
        "pid": [str(entry["pid"]) for entry in entries],
        "age": [format_age(entry["age_s"]) for entry in entries],
        "in flight": [_number(entry["in_flight"]) for entry in entries],
        "rate/s": [_number(entry["rate_per_s"]) for entry in entries],
        "state": [_colour(entry["state"]) for entry in entries],
        "role": [role_name(entry["role"]) for entry in entries],
        "functions": [escape(one_line(", ".join(entry["functions"]))) for entry in entries],
    }
    if not any(columns["role"]):
        del columns["role"]

    def build(column_groups: list[tuple[str, ...]], folded: tuple[str, ...]) -> Table:
        result = Table(box=None, pad_edge=False, header_style="bold")
        for names in column_groups:
            result.add_column(
                "\n".join(names),
                justify="right" if names[0] in _NUMERIC_COLUMNS else "left",
                overflow="fold",
                no_wrap=names[0] not in folded,
            )
        for number in range(len(entries)):
            result.add_row(*("\n".join(columns[name][number] for name in names) for names in column_groups))
        return result

    wide = build([(name,) for name in columns], ("functions",))
    if Console(width=_UNLIMITED_WIDTH).measure(wide).minimum <= width:
        return wide
    pairs = [
        (name, _SECOND_LINE_COLUMNS[name]) if _SECOND_LINE_COLUMNS.get(name) in columns else (name,) for name in columns
    ]
    return build([names for names in pairs if names[0] not in _SECOND_LINE_COLUMNS.values()], ("host", "functions"))


def leader_notes(statuses: list[InstanceStatus]) -> list[str]:
    return [f"{subject} has no leader: {reason}" for subject, reason in find_leaderless(statuses)]


def _number(value: float | None) -> str:
    return "?" if value is None else f"{value:,.0f}"


def _colour(state: str) -> str:
    style = "red" if state in BROKEN_STATES else {"busy": "yellow", "draining": "yellow"}.get(state)
    return f"[{style}]{state}[/{style}]" if style else state


def format_age(seconds: float) -> str:
    """Format a duration in the largest unit that fits: `12s`, `3m20s`, `5h02m`, `2d04h`."""
    total_s = int(seconds)
    if total_s < 60:
        return f"{total_s}s"
    if total_s < 3600:
        return f"{total_s // 60}m{total_s % 60:02}s"
    if total_s < 86400:
        return f"{total_s // 3600}h{total_s % 3600 // 60:02}m"
    return f"{total_s // 86400}d{total_s % 86400 // 3600:02}h"
