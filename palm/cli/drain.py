"""`palm drain`: tells instances to finish their messages and exit."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client
from palm.cli.options import name, seconds
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.runtime.client.draining import Departure


def add_arguments(parser: CommandParser) -> None:
    parser.description = (
        f"{parser.description}. A supervisor (palm run --workers, systemd) starts new ones in their place. "
        "To upgrade without downtime, use palm restart."
    )
    parser.add_argument("server", type=name, help="name of the server")
    parser.add_argument("--instance", default="", metavar="ID", help="drain only the instance with this id or prefix")
    parser.add_argument(
        "--wait",
        type=seconds,
        default=35.0,
        metavar="S",
        help="seconds to wait for the instances to exit (default: %(default)g)",
    )
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Ask a server's instances to finish their messages and exit.

    Returns exit code 0 if all of the instances have exited. Returns 1 if the server has no instances, or if one is
    still running after `--wait` seconds.
    """
    with open_client(args) as client:
        departures = client.drain(args.server, instance=args.instance, timeout=args.wait)
    if args.json:
        print(json.dumps([_entry(departure) for departure in departures]))
    else:
        for departure in departures:
            instance = departure.instance
            print_notice("drain", f"{instance.server} {instance.peer} on {instance.host}: {_state(departure)}")
    return 0 if all(departure.left for departure in departures) else 1


def _entry(departure: Departure) -> dict[str, Any]:
    return {
        "server": departure.instance.server,
        "instance": departure.instance.peer,
        "heard": departure.heard,
        "left": departure.left,
    }


def _state(departure: Departure) -> str:
    if departure.left:
        return "has exited"
    if departure.heard:
        return "is still draining (check again with `palm ps`)"
    return "has not started to drain: it is unreachable, or is the last instance and is waiting for a replacement"
