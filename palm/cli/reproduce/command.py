"""`palm reproduce`: runs a failed task or a dead letter in the simulator, and compares its error with production's."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from palm.cli.cluster import add_header_option
from palm.cli.options import add_default_journal_option, name
from palm.cli.output import print_error, print_notice, print_text
from palm.cli.parser import CommandParser
from palm.cli.reproduce.written_test import route_up_to_failure, source_of_test
from palm.core.route import RouteText, parse_route
from palm.errors import BadRequest, PalmError
from palm.journal.urls import open_journal
from palm.messaging.dead_letters.file_store import DeadLetterStore, default_folder
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from palm.private_files import private_opener
from palm.tasks.requests import check_id
from palm.tasks.table import TaskTable, is_missing
from palm.testing.reproduction.child_process import ChildOutcome, run_isolated
from palm.testing.reproduction.incidents import Incident, incident_of_letter, incident_of_task
from palm.testing.reproduction.values import CRASH, Failure, Message, Project
from palm.testing.reproduction.verdicts import difference
from palm.wire.metadata import encode_metadata

NO_ERROR, SAME_ERROR, NO_VERDICT, ANOTHER_ERROR = 0, 1, 2, 3
MAX_LISTED_READS = 50


def add_arguments(parser: CommandParser) -> None:
    add = parser.add_argument
    add(
        "servers",
        nargs="+",
        metavar="SERVER",
        help="server.py, server.py:Class, or a module of servers or Django tasks",
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--task", metavar="ID", help="id of a failed task")
    source.add_argument("--letter", type=int, metavar="ID", help="ID from `palm dlq ls`")
    add("--setup", metavar="MODULE:FUNCTION", help="function that receives `sim`, for tables, rows and HTTP fakes")
    add("--settings", metavar="MODULE", help="Django's settings module (default: $DJANGO_SETTINGS_MODULE)")
    add("--pdb", action="store_true", help="open the debugger where an exception was raised")
    add("--write-test", type=Path, metavar="FILE", help="write a pytest test with the payload, to a new file")
    add_header_option(parser)
    add_default_journal_option(parser)
    add("--namespace", type=name, default="palm", help="cluster name (default: %(default)s)")
    add("--dlq", default="", metavar="DIR", help="dead-letter directory (default: $PALM_DLQ, then ~/.local/state/palm)")


def run(args: argparse.Namespace) -> int:
    try:
        return _reproduce(args)
    except PalmError as error:
        print_error("reproduce", error, debug=False)
    except OSError as error:
        if not error.filename:
            raise
        print_notice("reproduce", f"{error.filename}: {error.strerror}")
    return NO_VERDICT


def _reproduce(args: argparse.Namespace) -> int:
    if args.write_test and args.write_test.exists():
        raise BadRequest(f"{args.write_test} exists: name a new file for --write-test")
    incident = _read_incident(args)
    message = replace(incident.message, headers=incident.message.headers | dict(args.headers))
    encode_metadata(message.headers)  # checks the limits
    project = Project(args.servers, os.getcwd(), args.setup, args.settings or os.environ.get("DJANGO_SETTINGS_MODULE"))
    print_text(f"running {message.id!r} in the simulator, at {message.at:%Y-%m-%d %H:%M:%S} UTC")
    if incident.note:
        print_text(incident.note)
    sys.stdout.flush()
    if args.pdb:
        signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C is for the debugger
    outcome = run_isolated(project, message, debugs=args.pdb)
    if outcome.failure is None and outcome.skipped_reduction:
        raise BadRequest("no verdict: the stages before the reduction have succeeded, but the others cannot run here")
    code = _print_verdict(incident.failure, outcome)
    if args.write_test:
        found = outcome.failure
        route = route_up_to_failure(message, incident.failure.function or (found.function if found else ""))
        if found and found.function in _stages(message.route) - _stages(route):
            found = None  # the stage that failed in production has succeeded
        _write_test(args, project, replace(message, route=route), found)
    return code


def _stages(route: RouteText) -> set[str]:
    return set(map(str, parse_route(route)))


def _read_incident(args: argparse.Namespace) -> Incident:
    url = args.journal or os.environ.get("PALM_JOURNAL", "")
    if args.task is None and (args.dlq or not url):
        return incident_of_letter(*DeadLetterStore(args.dlq or default_folder(), args.namespace).get([args.letter]))
    with closing(open_journal(url, migrates=False)) as journal:
        if is_missing(journal):
            raise BadRequest(f"the journal {journal.url} does not exist: name the workers' database with --journal")
        if args.task is not None:
            return incident_of_task(TaskTable(journal, args.namespace), check_id(args.task))
        return incident_of_letter(*JournalDeadLetterStore(journal, default_folder(), args.namespace).get([args.letter]))


def _print_verdict(original: Failure, outcome: ChildOutcome) -> int:
    """Print the traceback and the verdict, and return the exit code."""
    found = outcome.failure
    if found is not None and found.traceback:
        print_text(f"\n{found.traceback.rstrip()}")
    print()
    for refusal in outcome.refusals:
        print_text(f"warning: the simulator has raised an error that production may not have: {refusal}")
    if found is None:
        print("no error: the message succeeded")
    elif respect := difference(original, found):
        print_text(f"another error, with a different {respect}: {found}")
    else:
        print_text(f"the same error: {found}")
        if found.kind == CRASH:
            print("Production has recorded only that its process was lost. Compare this stack with the worker's log.")
        return SAME_ERROR
    print_text(f"in production: {original}")
    _print_reads(outcome.reads)
    return NO_ERROR if found is None else ANOTHER_ERROR


def _print_reads(reads: list[str]) -> None:
    if not reads:
        print("The run read no table or service.")
        return
    print("The run used these tables and services, whose production data is not recorded. Provide it with --setup:")
    for read in reads[:MAX_LISTED_READS]:
        print_text(f"  {read}")
    if len(reads) > MAX_LISTED_READS:
        print(f"  and {len(reads) - MAX_LISTED_READS:,} more")


def _write_test(args: argparse.Namespace, project: Project, message: Message, found: Failure | None) -> None:
    """Write the test without production's headers, and find out whether it still shows the error."""
    written = replace(message, headers=dict(args.headers))
    omitted = sorted(message.headers.keys() - written.headers.keys())
    in_test = found
    if omitted and found is not None:
        in_test = run_isolated(project, written, is_quiet=True).failure
    misses_bug = found is not None and in_test is None
    args.write_test.parent.mkdir(parents=True, exist_ok=True)
    with open(args.write_test, "x", opener=private_opener) as file:
        file.write(source_of_test(project, written, args.write_test, omitted if misses_bug else ()))
    print_text(f"\nwrote {args.write_test}. It holds the payload, so check it for private data before you commit it.")
    if omitted:
        print_text(f"It leaves out these headers: {', '.join(omitted)}. To include one, pass --header NAME=VALUE.")
    if found is None:
        print("warning: the failed stage has succeeded here, so the test does not show the bug")
    elif in_test is None or difference(found, in_test):
        print_text(f"warning: the test needs those headers. Without them, the result is {in_test or 'success'}")
