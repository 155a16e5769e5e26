"""`palm check`: finds races and lost effects in a server, by comparing it with its own serial behaviour.

### palm check

These are the detailed rules of [`palm check`](check.md), and `palm check --help` lists its options. Name the server as
for `palm run`. `--budget S` sets the seconds of CPU time, not counting imports, and `--max-runs N` limits the number of
runs. Both also apply with `--only-required`.

For reports, use `--html FOLDER`, `--junit FILE` or `--json`. The JSON has the keys `errors`, `questions`, `accepted`,
`checked`, `not_checked`, `examples`, `notes`, `runs`, `complete`, `runs_left` and `budget_needed` (in seconds). With
`--examples`, it also has `saved_calls`, with the numbers `total`, `chosen` and `failed`.

If a replayed run passes, the command explores the same calls again, because a change may only have moved the bug.

An exception is never a mere repetition: a function that raises "already exists" when its own message is redelivered
tells the caller that a successful call has failed. A harmful repetition, such as a double charge after a crash, is
still only a question. Outcomes are read after tasks and background threads have had time to finish, and an HTTP request
counts only if it was accepted.

#### Accepted findings

`--accept` saves an id in the nearest `pyproject.toml`:

```toml
[tool.palm.check]
accepted = ["shop.pay:mail"]
```

A question's id names the function and the target of the effect, so it survives edits. An error can be accepted too,
such as a status of `processing` that other calls are meant to see. Its id depends on the functions and the wrong
outcome, but not on line numbers or arguments, so the function's other errors are still reported. The id of an unreached
line looks like `shop.pay:unreached:refund`.

#### Required runs

A checked function has had delays and faults at the operations in its helpers, libraries and tasks too, and at the first
three writes of a loop. If it is `async` or has a `concurrency` above 1, it has also raced with itself on one instance,
where calls share memory. A run is skipped if it would
[repeat an earlier one](internals/simulator.md#how-palm-check-skips-equivalent-runs). The remaining budget goes to
optional runs: other pairs on one instance, three concurrent calls, and faults during races.

A function is not checked in these cases:

- The budget ended first. The command then estimates how many runs are left.
- All its calls or their tasks raised, or a task that it enqueued never ran.
- Some of your code that may write is unreached. That includes the handlers in a table that the function uses.
- Its calls changed no data, and some code of a library that may write is unreached. Code that a setting has switched
  off does not count.
- It did something that the simulator cannot run or see, such as starting a process or writing a file from C.
- Two calls raced on a value that differs in every run and so cannot be compared, such as a count that decays with time.

Your other unreached branches, and the other unreached writes of libraries, are listed as notes. They do not affect the
exit code.

#### Generated calls

Arguments respect constraints such as e-mail addresses, URLs, patterns and ranges. Values from earlier calls and from
the rows of `--setup` are matched by type and name. The command changes one argument at a time, up to 60 times for each
function, and keeps the calls that reach something new. It tries:

- Each value of a `Literal` or an enum, and each optional parameter or field.
- The strings and numbers that the function compares an argument or a dict's key with, and the numbers next to those.
- While a branch is unreached, also zero and the other numbers that the function has read or compared. A number above
  ten million is left out, and so is one that makes the call do many times more work.

Up to 30 further calls have longer lists. Their lengths are the numbers up to 100 that the function compares, and two
calls with the longest list that fits a limit then race. A call with a `dict` also races with one that has another key.

In `--call`, write a text payload as a JSON string. A function that the server enqueues as a task is checked through its
callers, unless you give it an example.

#### Saved calls

`pytest --palm-save-calls` saves the calls, the messages of jobs and the tasks that a passing test's own clients have
sent, if their payloads are text or JSON. It leaves out headers, schedules, and tasks that were enqueued with
`connection=`. Of a test with `@explore`, it saves the first run.

`--examples` chooses up to six calls of each function, from the first 50 that each test made to the server. It prefers
those that differ in their fields, their outcomes and the calls before them. A call that changes data races with itself
and with up to three later calls of its test. It also gets faults, unless an earlier call has taken the same path.

An argument becomes a `$result` if an earlier call returned that value before the test passed it. A number must also
have been the whole result, or a field that is named like an id or like the argument, and arguments such as `amount`
keep their numbers. An id that is part of a longer string, or the key of a dict, stays as it is.

#### Services in a check

| The server uses | It gets |
| --- | --- |
| SQLite, at any path | a database in the working directory |
| PostgreSQL with psycopg or psycopg2, at any address | the database of `sim.postgres()` |
| Redis or SMTP, at any address | a simulated server |
| HTTP, at any address | a stub that answers `200 {}` |
| the store and tasks | the simulated cluster's own |

The temporary directory starts empty too, and the set-up function can copy files into `sim.folder`. That function is
also called once before the server is imported, so the import sees its variables. Files that the import creates are kept
for every run. Each instance has its own globals, including those of libraries other than drivers and frameworks.

For any server that sets Django up, the command migrates the database once. Enqueued tasks run on simulated workers, if
their backend is PALM's. Django's own mail backends are replaced with SMTP.

#### What palm check isolates

From the import until the process exits, the command simulates or refuses Python's sockets, subprocesses, and writes
outside the run's folder, including pyarrow's. The native drivers of MySQL, MariaDB, Oracle, SQL Server, ODBC, DuckDB,
LMDB, Kafka, gRPC, ZeroMQ, curl and memcached are refused; replace those clients in the set-up function.

Connections at import time are refused, except to SQLite. If your import catches that error and continues, the command
warns you. The constructor may connect, unless it waits for a thread, as a connection pool does.

Reading files is allowed, and Python writes its bytecode cache. The following can escape, so run a server that uses them
without production credentials, or in a container without a network:

- Other C extensions that open files or sockets themselves, such as h5py and pyarrow's file system classes, and calls
  through `ctypes`.
- The private modules of a driver, such as `psycopg2._psycopg`, and SQL that reaches out by itself: DuckDB's default
  connection, PostgreSQL's `COPY ... PROGRAM` and `dblink`, and `ATTACH` on a connection that does not come from
  `sqlite3.connect`.
- `os.open` and `os.mkfifo` with `dir_fd`, and descriptors that the command inherits.

#### Further bugs that a check misses

- State that differs between instances even in serial runs.
- Bugs that need a pause longer than 8 s, or more than 11 calls to reach a limit.
- Bugs in the tasks of other queues, such as Celery, whose workers do not run, and in a framework's own branches that no
  call reaches.
- Bugs in an unreached branch that is only a note, or whose write
  [is not recognized](internals/simulator.md#how-palm-check-finds-unreached-writes).
- Most wrong orders, wrong times, and a lost key that would have expired.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from importlib.util import find_spec
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from palm.cli.loading import program_of
from palm.cli.options import add_json_option, seconds, whole_number
from palm.cli.output import print_error, print_notice, print_text
from palm.cli.parser import CommandParser
from palm.errors import BadRequest, PalmError
from palm.testing.checker import accepted
from palm.testing.checker.calls import ONE_INSTANCE, Call, Workload
from palm.testing.explorer.plan import Plan

if TYPE_CHECKING:
    from palm.testing.checker.trials import Trials

PASSED, FAILED, NOTHING_CHECKED = 0, 1, 2
BUDGET_S = 60


def add_arguments(parser: CommandParser) -> None:
    add = parser.add_argument
    add("target", metavar="SERVER", help="server.py, server.py:Class, module:Class or a module of Django tasks")
    for option, purpose in (
        ("--call", "example call, used instead of generated arguments"),
        ("--before", "call that creates state at the start of every run"),
    ):
        add(option, nargs=2, action="append", default=[], metavar=("FUNCTION", "JSON"), help=f"{purpose} (repeatable)")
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
    if find_spec("hypothesis") is None:
        raise BadRequest("this command needs Hypothesis: install PALM with its extra `testing`")
    from palm.cli.check import report as check_report
    from palm.cli.check.loading import load_subject
    from palm.testing.checker.checker import Checker
    from palm.testing.checker.guard import Guard
    from palm.testing.checker.saved.choice import choose_calls
    from palm.testing.checker.saved.records import read_records
    from palm.testing.checker.trials import Trials

    folder, program = Path.cwd(), program_of(args.target, ())
    before, calls = _parse_calls(args.before), _parse_calls(args.call)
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
    sys.unraisablehook = lambda error: None  # the finalizers of killed instances, which would never run
    with open(os.devnull, "w") as null, redirect_stdout(terminal if plan else null):
        with redirect_stderr(sys.stdout):
            subject = load_subject(program, args.setup, guard)
            refused_at_import = dict.fromkeys(guard.refusals)
            for call in (*before, *calls):
                subject.require_function(call.function)
            choice = choose_calls(args.examples, records, subject, before) if args.examples and plan is None else None
            default_s = inf if args.only_required else BUDGET_S
            trials = Trials(subject, guard, default_s if args.budget is None else args.budget, args.max_runs)
            with _progress_bar(trials, terminal):
                checker = Checker(trials, accepted_ids, only_required=args.only_required)
                if plan is None:
                    report = checker.check(before, calls, choice.calls if choice else ())
                else:
                    report = checker.replay(Workload(before, calls, args.replay.startswith(ONE_INSTANCE)), plan)

    for refusal in refused_at_import:
        print_notice("check", f"warning: the import continued after an error that production may not have: {refusal}")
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
    if report.errors or (args.strict and presentation.questions):
        return FAILED
    if not report.checked:
        return NOTHING_CHECKED
    return FAILED if args.require_all and report.not_checked else PASSED


def _parse_calls(pairs: list[list[str]]) -> tuple[Call, ...]:
    calls = []
    for function, text in pairs:
        try:
            calls.append(Call.of(function, json.loads(text)))
        except ValueError as error:
            raise BadRequest(f"the payload of {function} is not JSON ({error}): write text as '\"text\"'") from error
    return tuple(calls)


@contextmanager
def _progress_bar(trials: Trials, terminal: TextIO) -> Iterator[None]:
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
        yield
