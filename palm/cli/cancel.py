"""`palm cancel`: cancels a job of any client in the cluster."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client, print_error
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.runtime.client.cancelling import cancel_job

SUMMARY = SUBCOMMANDS["cancel"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("cancel", help=SUMMARY, description=SUMMARY)
    parser.add_argument("job", help="job id as `palm why` prints it (CLIENT/NUMBER); CLIENT may be abbreviated")
    add_client_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Ask the client that runs a job to cancel it. Returns exit code 0 once the job is cancelled, and 1 otherwise."""
    try:
        with open_client(args) as client:
            job = client.operate(lambda engine: cancel_job(engine, args.job))
    except PalmError as error:
        print_error("cancel", error, debug=args.debug)
        return 1
    print(json.dumps(job.as_dict()) if args.json else one_line(f"cancelled {job.id} to {job.job.route}"))
    return 0
