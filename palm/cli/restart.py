"""`palm restart`: a rolling restart of a server's instances, on every machine."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client
from palm.cli.options import name, seconds
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.core.message import Instance
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.restarting import EXIT_WAIT_NS, Restart, restart, wait_for_exits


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
        help="seconds to wait for each new worker to start, and in all for the old ones to exit (default: %(default)g)",
    )
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Restart a server's instances one at a time. Returns exit code 0 if all were replaced, and 1 otherwise."""
    timeout_ns = round(args.timeout * 1e9)

    async def restart_and_wait(engine: ClientEngine) -> tuple[list[Restart], list[Instance]]:
        until = engine.host.now() + timeout_ns
        done = await restart(engine, args.server, args.instance, timeout_ns, _report)
        if done[-1].error:
            return done, await wait_for_exits(engine, done, until=0)
        draining = await wait_for_exits(engine, done, min(until, engine.host.now() + EXIT_WAIT_NS))
        if {old.peer for old in draining} & {result.old.peer for result in done}:
            print_notice("restart", "all new workers are serving; waiting for old ones to finish (Ctrl-C is safe)")
        return done, await wait_for_exits(engine, done, until)

    with open_client(args) as client:
        restarts, remaining = client.operate(restart_and_wait)
    for old in remaining:
        print_notice("restart", f"{old.server} {old.peer} on {old.host} (pid {old.pid}) is still finishing its work")
    if args.json:
        peers = {old.peer for old in remaining}
        print(json.dumps([_entry(result) | {"is_draining": result.old.peer in peers} for result in restarts]))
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
