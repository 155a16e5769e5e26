"""`palm why`: shows the jobs that have run for some seconds, anywhere in the cluster, and what each waits for."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client, say, say_error
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.runtime.client.running_jobs import RunningJob

ABOUT = SUBCOMMANDS["why"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("why", help=ABOUT, description=ABOUT)
    parser.add_argument("job", nargs="?", default="", help="as CLIENT/NUMBER, or the beginning of it (default: all)")
    add_client_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """0, also if no job runs; 1: the registry cannot be asked."""
    try:
        with open_client(args) as client:
            found = client.running_jobs()
    except PalmError as error:
        say_error("why", error, debug=args.debug)
        return 1
    entries = [entry for entry in map(RunningJob.as_dict, found) if entry["job"].startswith(args.job)]
    if args.json:
        print(json.dumps(entries))
        return 0
    for entry in entries:
        print(one_line("{job} of {client} on {host}, to {route}, for {ran_s} s: {progress}".format_map(entry)))
        print(f"    {one_line(entry['waits'])}")
    if not entries:
        say("why", "no job of a connected client has run for five seconds")
    return 0
