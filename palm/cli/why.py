"""`palm why`: lists the jobs that have run for a few seconds anywhere in the cluster, and what holds each one up."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client, say, say_error
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.runtime.client.running_jobs import duration_text

ABOUT = SUBCOMMANDS["why"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("why", help=ABOUT, description=ABOUT)
    parser.add_argument(
        "job", nargs="?", default="", help="job id (CLIENT/NUMBER) or a prefix of it (default: all jobs)"
    )
    add_client_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Return 0, even if no job is running, or 1 if the registry is unavailable."""
    try:
        with open_client(args) as client:
            jobs = [one for one in client.running_jobs() if one.id.startswith(args.job)]
    except PalmError as error:
        say_error("why", error, debug=args.debug)
        return 1
    if args.json:
        print(json.dumps([one.as_dict() for one in jobs]))
        return 0
    for one in jobs:
        about = f"{one.id} of {one.name} on {one.host}, to {one.job.route}, for {duration_text(one.job.ran_s)}"
        print(one_line(f"{about}: {one.progress}"))
        print(f"    {one_line(one.explanation)}")
    if not jobs:
        say("why", "no job of a connected client has run for five seconds")
    return 0
