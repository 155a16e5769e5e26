"""`palm check`: finds races and lost effects in a server, by comparing it with its own serial behaviour."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from importlib.util import find_spec
from math import inf
from pathlib import Path
from time import process_time
from typing import TYPE_CHECKING, TextIO

from palm.cli.check.call_options import add_call_options, parse_calls
from palm.cli.check.interruption import Interruption
from palm.cli.loading import program_of
from palm.cli.options import add_json_option, seconds, whole_number
from palm.cli.output import print_error, print_notice, print_text
from palm.cli.parser import CommandParser
from palm.core.text.printable import printable_lines
from palm.errors import BadRequest, PalmError
from palm.testing.findings import accepted
from palm.testing.injection.plan import Plan
from palm.testing.server_check.calls import ONE_INSTANCE, Workload

if TYPE_CHECKING:
    from palm.testing.server_check.trials import Trials

PASSED, FAILED, NOTHING_CHECKED = 0, 1, 2
BUDGET_S = 60


def add_arguments(parser: CommandParser) -> None:
    add = parser.add_argument
    forms = "server.py, server.py:Class, module:Class or a module of Django tasks"
    add("target", metavar="SERVER", help=forms)
    add(
        "--only", action="append", default=[], metavar="FUNCTION", help="function to check, instead of all (repeatable)"
    )
    add_call_options(parser)
    add("--examples", type=Path, metavar="FILE", help="calls from `pytest --palm-save-calls`, used beside the others")
    add("--setup", metavar="MODULE:FUNCTION", help="function that receives `sim`, for tables, rows and HTTP fakes")
    add("--settings", metavar="MODULE", help="Django's settings module (default: $DJANGO_SETTINGS_MODULE)")
    add("--budget", type=seconds, metavar="S", help=f"seconds of CPU time (default: {BUDGET_S})")
    add("--only-required", action="store_true", help="make only the required runs, with no default time limit (for CI)")
    runs = whole_number(1, sys.maxsize, "a number above 0")
    add("--max-runs", type=runs, default=sys.maxsize, metavar="N", help="stop after this many runs")
    add("--strict", action="store_true", help="fail if there are open questions")
    add("--require-all", action="store_true", help="fail if any function is not checked")
    add("--accept", action="append", default=[], metavar="ID", help="accept a finding, in pyproject.toml (repeatable)")
    add("--replay", metavar="PLAN", help="repeat the run of a finding, whose concurrent calls are given with --call")
    add("--write-test", type=Path, metavar="FILE", help="write the findings as pytest tests, to a new file")
    add("--html", type=Path, metavar="FOLDER", help="write a report with every step for each finding")
    add("--junit", type=Path, metavar="FILE", help="write a JUnit XML report, with a test case for each function")
    add_json_option(parser)


def run(args: argparse.Namespace) -> int:
    try:
        return _check(args)
    except PalmError as error:
        print_error("check", error, debug=False)
    except OSError as error:
        if not error.filename:
            raise
        print_notice("check", f"{error.filename}: {error.strerror}")
    return NOTHING_CHECKED


def _check(args: argparse.Namespace) -> int:
    interruption = Interruption()
    if find_spec("hypothesis") is None:
        raise BadRequest("this command needs Hypothesis: install PALM with its extra `testing`")
    from palm.cli.check import report as check_report
    from palm.cli.check.loading import load_subject
    from palm.testing.project.guard import Guard
    from palm.testing.server_check.checker import Checker, ServerReport
    from palm.testing.server_check.saved.choice import choose_calls
    from palm.testing.server_check.saved.records import read_records
    from palm.testing.server_check.trials import Trials

    folder, program = Path.cwd(), program_of(args.target, ())
    before, calls = parse_calls(args)
    plan = None if args.replay is None else Plan.parse(args.replay.removeprefix(ONE_INSTANCE))
    if plan is not None and not calls:
        raise BadRequest("--replay needs the calls of the finding: copy its whole `replay:` line")
    if args.write_test and args.write_test.exists():
        raise BadRequest(f"{args.write_test} exists: name a new file for --write-test")
    for id in args.accept:
        if not re.fullmatch(r"[^\s:]+\.[^\s:]+:\S+", id):
            raise BadRequest(f"{id!r:.200} is not the id of a question or an error, such as shop.pay:mail")
    records = list(read_records(args.examples)) if args.examples else []  # before the guard changes the directory
    project = accepted.project_file(folder)
    accepted.accept(project, args.accept)
    accepted_ids = accepted.read_accepted(project)

    if args.settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = args.settings
    if args.junit and args.junit.is_file() and not args.junit.is_symlink():
        args.junit.unlink()  # or it would stand for a check that does not get as far as writing its own

    guard, terminal = Guard(), sys.stderr
    # The report would repeat the explanation on the same screen, and one bug would look like two.
    previews_only_titles = sys.stdout.isatty() and sys.stderr.isatty()
    sys.unraisablehook = lambda error: None  # the finalizers of killed instances, which would never run
    with open(os.devnull, "w") as null, redirect_stdout(terminal if plan else null):
        with redirect_stderr(sys.stdout):
            subject = load_subject(program, args.setup, guard)
            subject.headers = tuple(args.headers)
            refused_at_import = dict.fromkeys(guard.refusals)
            for call in (*before, *calls):
                subject.require_function(call.function)
            for function in args.only:
                subject.require_function(function)
            began_s = process_time()
            choice = choose_calls(args.examples, records, subject, before) if args.examples and plan is None else None
            del records  # or every search for objects would visit them
            default_s = inf if args.only_required else BUDGET_S
            budget_s = default_s if args.budget is None else args.budget
            trials = Trials(subject, guard, budget_s, args.max_runs, spent_s=process_time() - began_s)
            interruption.listen(trials.end_budget)
            preview = check_report.Presentation(ServerReport(), accepted_ids, args, folder, choice)
            describe = check_report.title_of if previews_only_titles else preview.finding_as_text
            with _progress_bar(trials, terminal) as print_above_bar:
                checker = Checker(trials, accepted_ids, only_required=args.only_required)
                checker.on_error = lambda error: print_above_bar(describe(error))
                if plan is None:
                    report = checker.check(before, calls, choice.calls if choice else (), only=args.only)
                else:
                    report = checker.replay(Workload(before, calls, args.replay.startswith(ONE_INSTANCE)), plan)

    for refusal in refused_at_import:
        print_notice("check", f"warning: the import continued after an error that production may not have: {refusal}")
    if interruption.number:
        print_notice("check", f"interrupted after {report.runs} runs")
    presentation = check_report.Presentation(report, accepted_ids, args, folder, choice)
    if args.json:
        print(json.dumps(presentation.as_json()))
    else:
        print_text(presentation.as_text(shows_steps=plan is not None))
    sys.stdout.flush()
    sys.stdout = terminal  # the server's threads and exit handlers must not add to the report
    guard.own_files.add(check_report.__file__)
    if args.html:
        presentation.write_pages(folder / args.html)
    if args.write_test:
        presentation.write_tests(folder / args.write_test)
    if args.junit:
        presentation.write_junit(folder / args.junit, subject.name)
    if interruption.number:
        return 128 + interruption.number
    if report.errors or (args.strict and presentation.questions):
        return FAILED
    if not report.checked:
        return NOTHING_CHECKED
    return FAILED if args.require_all and report.not_checked.keys() - report.skipped else PASSED


@contextmanager
def _progress_bar(trials: Trials, terminal: TextIO) -> Iterator[Callable[[str], None]]:
    """Show a bar if `terminal` is one. Yields a function that prints text above it."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress

    with Progress(
        "checking",
        BarColumn(),
        "{task.fields[runs]} runs",
        console=Console(file=terminal),
        auto_refresh=False,  # a thread would see the simulator's patches
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
        disable=not terminal.isatty(),
    ) as bar:
        task = bar.add_task("", total=1, runs=0)
        trials.before_run = lambda: bar.update(task, completed=trials.spent_share, runs=trials.runs + 1, refresh=True)
        yield lambda text: bar.console.out(printable_lines(text), highlight=False)
