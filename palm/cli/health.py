"""`palm health`: a check with an exit code, for containers and service managers."""

from __future__ import annotations

import argparse
from typing import Any

from palm.cli.options import name, seconds
from palm.cli.subcommands import SUBCOMMANDS

ABOUT = SUBCOMMANDS["health"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser(
        "health",
        help=ABOUT,
        description=f"{ABOUT}: exit code 0, else 1. It does not ask the registry: an instance serves on without it.",
    )
    parser.add_argument("server", nargs="?", type=name, help="the server's name (default: all)")
    parser.add_argument(
        "--timeout", type=seconds, default=3.0, metavar="S", help="for each answer (default: %(default)g s)"
    )
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """0: there is at least one instance, and all are well."""
    from palm.process.health import check

    found = check(args.server or "", args.timeout)
    for health in found:
        print(health.text)
    if not found:
        what = f"instance of {args.server}" if args.server else "server"
        print(f"no {what} serves here (of your user, and with your TMPDIR)")
    return 0 if found and all(health.is_well for health in found) else 1
