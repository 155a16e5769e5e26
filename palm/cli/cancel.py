"""`palm cancel`: cancels a job of any client in the cluster."""

from __future__ import annotations

import argparse
import json

from palm.cli.cluster import add_client_options, open_client
from palm.cli.parser import CommandParser
from palm.core.text.printable import one_line
from palm.runtime.client.cancelling import cancel_job


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("job", help="job id as `palm why` prints it (CLIENT/NUMBER); CLIENT may be abbreviated")
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Ask the client that runs a job to cancel it. Returns exit code 0 once the job is cancelled, and 1 otherwise."""
    with open_client(args) as client:
        job = client.operate(lambda engine: cancel_job(engine, args.job))
    print(json.dumps(job.as_dict()) if args.json else one_line(f"cancelled {job.id} to {job.job.route}"))
    return 0
