"""`palm restart`: a rolling restart of a server's instances, on every machine."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client
from palm.cli.options import name, seconds
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.runtime.client.restarting import Restart, restart


def add_arguments(parser: CommandParser) -> None:
    parser.description = (
        f"{parser.description}. Each instance drains only after its replacement is ready. "
        "If the new code fails to start, the restart stops and the remaining instances keep serving."
    )
    parser.add_argument("server", type=name, help="name of the server")
    parser.add_argument("--instance", default="", metavar="ID", help="restart only the instance with this id or prefix")
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=300.0,
        metavar="S",
        help="seconds that each new worker may take to start (default: %(default)g)",
    )
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Restart a server's instances one at a time. Returns exit code 0 if all were replaced, and 1 otherwise."""
    timeout_ns = round(args.timeout * 1e9)
    with open_client(args) as client:
        restarts = client.operate(lambda engine: restart(engine, args.server, args.instance, timeout_ns, _report))
    if args.json:
        print(json.dumps([_entry(result) for result in restarts]))
    return 1 if restarts[-1].error else 0


def _report(result: Restart) -> None:
    if result.new is not None:
        outcome = f"replaced by {result.new.peer}"
    elif result.error:
        outcome = f"not replaced, so the restart stops: {result.error}"
    else:
        outcome = "had already exited"
    print_notice("restart", f"{result.old.server} {result.old.peer} on {result.old.host}: {outcome}")


def _entry(result: Restart) -> dict[str, Any]:
    return {
        "server": result.old.server,
        "instance": result.old.peer,
        "host": result.old.host,
        "replacement": None if result.new is None else result.new.peer,
        "error": result.error,
    }
