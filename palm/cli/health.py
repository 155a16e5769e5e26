"""`palm health`: a health check that reports through its exit code, for containers and service managers."""

from __future__ import annotations

import argparse

from palm.cli.options import name, seconds
from palm.cli.parser import CommandParser


def add_arguments(parser: CommandParser) -> None:
    parser.description = (
        f"{parser.description}. The exit code is 0 if all pass, and 1 otherwise. Without --ready this is a liveness "
        "probe: it ignores the server's health checks, and does not need the registry."
    )
    parser.add_argument("server", nargs="?", type=name, help="name of the server (default: all)")
    parser.add_argument(
        "--ready", action="store_true", help="readiness probe: also require registration and passing health checks"
    )
    parser.add_argument(
        "--timeout", type=seconds, default=3.0, metavar="S", help="seconds to wait for each answer (default: 3)"
    )


def run(args: argparse.Namespace) -> int:
    """Check the server instances on this machine. Returns exit code 0 if there is at least one and all pass, and 1
    otherwise.
    """
    from palm.process.health import check

    reports = check(args.server or "", args.timeout)
    for health in reports:
        print(health.text)
    if not reports:
        subject = f"instance of {args.server}" if args.server else "server"
        print(f"no {subject} is running on this machine (only processes with your user and TMPDIR are found)")
    return 0 if reports and all(health.is_ready if args.ready else health.is_alive for health in reports) else 1
