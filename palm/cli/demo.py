"""`palm demo`: start a small cluster on this machine, run a job on it and shut it down."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sysconfig
from typing import TYPE_CHECKING, Any

from palm.cli.options import add_json_option
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.errors import PalmError

if TYPE_CHECKING:
    from palm.demo.run import Report

TOP_FILES = 8


def add_arguments(parser: CommandParser) -> None:
    add_json_option(parser)


def run(args: argparse.Namespace) -> int:
    """Run the demo, and return the exit code.

    The exit code is 0 if the cluster's results match those of a single process and no message was lost. The exit code
    is 1 if either check fails or the cluster does not start.
    """
    from palm.demo.run import run_demo

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not args.json:
        print_notice("demo", "starting a registry and two servers to analyse the Python standard library")
    try:
        report = run_demo(progress=not args.json)
    except (PalmError, OSError) as error:
        print_notice("demo", error)
        return 1
    if args.json:
        print(json.dumps(_entry(report)))
    else:
        _print(report)
    return 0 if report.is_correct else 1


def _entry(report: Report) -> dict[str, Any]:
    return {
        "messages": report.ledger.sent,
        "seconds": round(report.seconds, 3),
        "messages_per_s": round(report.messages_per_s, 1),
        "totals_match": report.totals_match,
        "ledger": report.ledger._asdict(),
    }


def _print(report: Report) -> None:
    from rich.console import Console
    from rich.table import Table

    totals, root = report.totals, sysconfig.get_path("stdlib")
    table = Table(title=f"the standard library's {TOP_FILES} files with the most branches", header_style="bold")
    table.add_column("file", overflow="fold")
    table.add_column("functions", justify="right")
    table.add_column("branches", justify="right")
    table.add_column("longest function", overflow="fold")
    for path, entry in totals.top("branches", TOP_FILES):
        longest = f"{entry['longest']} ({entry['longest_lines']} lines)" if entry["longest"] else ""
        table.add_row(os.path.relpath(path, root), f"{entry['functions']:,}", f"{entry['branches']:,}", longest)
    table.add_section()
    table.add_row(f"all {len(totals.scores):,}", f"{totals.sum('functions'):,}", f"{totals.sum('branches'):,}", "")
    console = Console(highlight=False)
    console.print(table)
    console.print(f"{report.ledger.sent:,} messages in {report.seconds:.1f} s: {report.messages_per_s:,.0f} messages/s")
    console.print(f"ledger: {report.ledger}", soft_wrap=True)
    if totals.unparsed:  # older Python versions ship parser tests with invalid syntax
        console.print(f"{len(totals.unparsed)} files are not valid Python; they fail in a single process too")
    if report.is_correct:
        console.print("totals match a single-process run, and every message is accounted for")
    else:
        console.print("[red]totals differ from a single-process run, or messages are unaccounted for[/red]")
