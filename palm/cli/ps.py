"""`palm ps`: lists the instances in the cluster and their states."""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import TYPE_CHECKING, Any

from palm.cli.cluster import add_client_options, open_client, say, say_error
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.kinds import kind_named
from palm.core.text.printable import one_line
from palm.errors import PalmError

if TYPE_CHECKING:
    from rich.table import Table

ABOUT = SUBCOMMANDS["ps"]

PIPE_WIDTH = 200
_ENDLESS = 10_000
_NUMBERS = ("pid", "age", "in flight", "rate/s")
_SILENT = ("stuck", "unreachable")
_BELOW = {"server": "instance", "host": "pid", "in flight": "rate/s", "state": "role"}


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("ps", help=ABOUT, description=ABOUT)
    add_client_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """0, also if there is none; 1: the registry cannot be asked."""
    try:
        with open_client(args) as client:
            standings = client.survey()
    except PalmError as error:
        say_error("ps", error, debug=args.debug)
        return 1
    entries = [standing.as_dict(time.time()) for standing in standings]
    if args.json:
        print(json.dumps(entries))
    elif entries:
        _print_table(entries)
    else:
        way = "start one with `palm run`; one that still loads is not listed"
        say("ps", f"no server is registered in namespace {args.namespace!r} ({way})")
    return 0


def _print_table(entries: list[dict[str, Any]]) -> None:
    from rich.console import Console

    # Through a pipe there is no width to fit.
    console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH, highlight=False)
    console.print(table(entries, console.width))
    for entry in entries:
        if entry["detail"]:
            detail = one_line(f"{entry['server']} {entry['instance']}: {entry['detail']}")
            console.print(detail, markup=False, soft_wrap=True)
    for line in leaderless(entries):
        console.print(one_line(line), markup=False, soft_wrap=True)


def table(entries: list[dict[str, Any]], width: int) -> Table:
    """One line for each instance, or two in a narrow terminal, which then does not show the leaders' terms."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    columns: dict[str, list[str]] = {
        **{name: [escape(one_line(entry[name])) for entry in entries] for name in ("server", "instance", "host")},
        "pid": [str(entry["pid"]) for entry in entries],
        "age": [age(entry["age_s"]) for entry in entries],
        "in flight": [_number(entry["in_flight"]) for entry in entries],
        "rate/s": [_number(entry["rate_per_s"]) for entry in entries],
        "state": [_colour(entry["state"]) for entry in entries],
        "role": [_role(entry) for entry in entries],
        "functions": [escape(one_line(", ".join(entry["functions"]))) for entry in entries],
    }
    if not any(columns["role"]):
        del columns["role"]

    def drawn(shown: list[tuple[str, ...]], folded: tuple[str, ...]) -> Table:
        made = Table(box=None, pad_edge=False, header_style="bold")
        for names in shown:
            made.add_column(
                "\n".join(names),
                justify="right" if names[0] in _NUMBERS else "left",
                overflow="fold",
                no_wrap=names[0] not in folded,
            )
        for number in range(len(entries)):
            made.add_row(*("\n".join(columns[name][number] for name in names) for names in shown))
        return made

    wide = drawn([(name,) for name in columns], ("functions",))
    if Console(width=_ENDLESS).measure(wide).minimum <= width:
        return wide
    if "role" in columns:
        columns["role"] = [entry["role"] for entry in entries]
    pairs = [(name, _BELOW[name]) if _BELOW.get(name) in columns else (name,) for name in columns]
    return drawn([names for names in pairs if names[0] not in _BELOW.values()], ("host", "functions"))


def leaderless(entries: list[dict[str, Any]]) -> list[str]:
    """A line for each server without a leader that answers: since when, and why. Only the store needs one where the
    server is not parallel. Where no instance answers, that is said of each, and this machine may be the cause."""
    lines = []
    for server in {entry["server"]: None for entry in entries}:
        instances = [entry for entry in entries if entry["server"] == server]
        if all(entry["state"] in _SILENT for entry in instances):
            continue
        last = max(instances, key=lambda entry: int(entry["term"]))
        led = server if kind_named(last["kind"]).parallel else f"the store of {server}"
        if last["term"] and last["state"] in _SILENT:
            lines.append(
                f"{led} has no leader: {last['instance']} on {last['host']} led it, and has been silent for "
                f"{last['silent_s']:.0f} s or longer; another one is elected when its lease is over"
            )
        elif not last["term"] and all(entry["state"] == "draining" for entry in instances):
            lines.append(f"{led} has no leader: all instances drain; start another one")
        elif not last["term"]:
            lines.append(
                f"{led} has no leader: nobody has been elected yet; if that lasts, the instances' logs say why"
            )
    return lines


def _role(entry: dict[str, Any]) -> str:
    """`leader (term 17)`, or "" for servers without roles."""
    return f"{entry['role']} (term {entry['term']})" if entry["term"] else str(entry["role"])


def _number(value: float | None) -> str:
    return "?" if value is None else f"{value:,.0f}"


def _colour(state: str) -> str:
    style = {"stuck": "red", "unreachable": "red", "refuses": "red", "busy": "yellow", "draining": "yellow"}.get(state)
    return f"[{style}]{state}[/{style}]" if style else state


def age(seconds: float) -> str:
    """In the largest unit that fits: `12s`, `3m20s`, `5h02m`, `2d04h`."""
    whole = int(seconds)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m{whole % 60:02}s"
    if whole < 86400:
        return f"{whole // 3600}h{whole % 3600 // 60:02}m"
    return f"{whole // 86400}d{whole % 86400 // 3600:02}h"
