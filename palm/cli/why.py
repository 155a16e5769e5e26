"""`palm why`: lists the cluster's jobs that have run for more than a few seconds, and what each is waiting for.

The command also lists the servers that have unfinished background tasks in the journal.
"""

from __future__ import annotations

import argparse
import json
from contextlib import closing
from typing import Any

from palm.cli.cluster import add_client_options, open_client, say, say_error
from palm.cli.options import add_journal_option
from palm.cli.subcommands import SUBCOMMANDS
from palm.client.tasks.table import TaskTable, is_missing
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.journal.urls import open_journal
from palm.runtime.client.running_jobs import duration_text

ABOUT = SUBCOMMANDS["why"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("why", help=ABOUT, description=ABOUT)
    parser.add_argument(
        "job", nargs="?", default="", help="job id (CLIENT/NUMBER) or a prefix of it (default: all jobs)"
    )
    add_journal_option(parser, "journal whose tasks to explain")
    add_client_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """List the running jobs and waiting tasks. Returns exit code 1 if the registry is unavailable, and otherwise 0."""
    tasks = [one for one in _waiting_tasks(args) if one["job"].startswith(args.job)]
    if not args.json:  # print the tasks first, so that they are shown even if the registry is down
        for entry in tasks:
            print(f"tasks of {entry['server']}: {entry['progress']}")
            print(f"    {one_line(entry['explanation'])}")
    try:
        with open_client(args) as client:
            jobs = [one for one in client.running_jobs() if one.id.startswith(args.job)]
    except PalmError as error:
        say_error("why", error, debug=args.debug)
        return 1
    if args.json:
        print(json.dumps([one.as_dict() for one in jobs] + tasks))
        return 0
    for one in jobs:
        about = f"{one.id} of {one.name} on {one.host}, to {one.job.route}, for {duration_text(one.job.ran_s)}"
        print(one_line(f"{about}: {one.progress}"))
        print(f"    {one_line(one.explanation)}")
    if not jobs and not tasks:
        say("why", "no job of a connected client has run for five seconds")
    return 0


def _waiting_tasks(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Describe the unfinished tasks of each server. If the journal cannot be read, print an error and return an empty
    list.
    """
    with closing(open_journal(args.journal)) as journal:
        table = TaskTable(journal, args.namespace)
        try:
            backlogs = [] if is_missing(journal) else table.backlogs()
        except PalmError as error:
            say_error("why", error, debug=args.debug)
            return []
    return [
        one._asdict()
        | {
            "job": f"tasks/{one.server}",
            "progress": f"{one.waiting:,} waiting, {one.delayed:,} delayed, {one.running:,} running",
            "explanation": (
                table.no_dispatcher_message(one.server)
                if one.is_stranded
                else f"{one.dispatchers} dispatcher{'s are' if one.dispatchers > 1 else ' is'} running"
            ),
        }
        for one in backlogs
        if one.waiting or one.delayed or one.running
    ]
