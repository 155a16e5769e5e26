"""`palm job --name`: run a named job, which continues where it stopped when the command is repeated."""

from __future__ import annotations

import argparse
import json
import logging
import math
import os
import signal
import sys
import threading
from contextlib import closing, contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, Iterator, get_args
from urllib.parse import urlsplit

from palm.cli.cluster import as_json, open_client, stages
from palm.cli.column_types import TYPES, column_types
from palm.cli.jobs import MAX_LISTED_FAILURES, failure_entry, failure_line, origin_entry
from palm.cli.logs import SafeFormatter
from palm.cli.options import add_default_journal_option, whole_number
from palm.cli.output import escape_payload, print_notice
from palm.cli.output_files import ResultWriter, check_not_an_input
from palm.connectors.format_names import Format
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.lines import lines
from palm.errors import BadRequest, TooManyFailures
from palm.named_jobs.failure_report import failure_summary
from palm.named_jobs.unreadable import Unreadable

if TYPE_CHECKING:
    from palm.messaging.jobs.message_outcomes import Outcome
    from palm.named_jobs.incremental_runs import LastRun
    from palm.named_jobs.run import Run
    from palm.wire.source_record import Record

_CSV_OPTIONS = ("delimiter", "quoting", "nulls", "types", "decimal", "date_format", "columns")
_FILE_OPTIONS = ("format", "chunk", "select", "encoding", "skip_lines", *_CSV_OPTIONS)
_SINK_OPTIONS = ("replace", "partition_by")
_NIGHTLY_OPTIONS = ("incremental", "continues", *_SINK_OPTIONS)
_RUN_OPTIONS = ("direct", "shipped", "standby", "max_failures")
_OPTIONS = ("journal", *_FILE_OPTIONS, *_NIGHTLY_OPTIONS, "query", "table", "database", "spreadsheet", *_RUN_OPTIONS)


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "named jobs",
        "A named job records its progress in the journal, so repeating the command continues it. --in and --out then "
        "also accept URLs such as s3://bucket/key and kafka://host:9092/topic, --in accepts a quoted glob or a "
        "directory, and a file's suffix selects its format.",
    )
    group.add_argument("--name", help="name of the job; `palm jobs` lists the named jobs")
    add_default_journal_option(group)
    group.add_argument(
        "--max-failures",
        type=_failure_limit,
        metavar="N",
        help="number of failures to accept, or none for no limit; with more, the job replaces no output and exits "
        "with 1 (default: 0)",
    )
    group.add_argument(
        "--shipped",
        action="store_const",
        const=True,
        help="send the bytes of --in to the workers to parse, which is faster for large files and needs no shared disk",
    )
    group.add_argument(
        "--direct",
        action="store_const",
        const=True,
        help="let the workers read --in and write --out, which needs `palm run --allow-files`",
    )
    group.add_argument(
        "--standby", action="store_const", const=True, help="wait while another process runs the job, then take over"
    )
    group.add_argument(
        "--incremental",
        action="store_const",
        const=True,
        help="read the new files of --in when the command is repeated",
    )
    group.add_argument(
        "--continues", metavar="JOB", help="skip the files that this earlier job has read; needs --incremental"
    )
    group.add_argument(
        "--replace",
        action="store_const",
        const=True,
        help="delete the files of earlier jobs from the folder of --out when the job has finished",
    )
    group.add_argument(
        "--partition-by",
        action="extend",
        type=lambda names: names.split(","),
        metavar="COLUMN[,...]",
        help="write --out to a folder for each value of these columns, such as day=2026-12-30",
    )
    group.add_argument(
        "--format",
        choices=list(get_args(Format)),
        help="format of the input files (default: by suffix, and otherwise lines)",
    )
    group.add_argument("--chunk", type=int, metavar="N", help="send up to N records in each message, as a small file")
    group.add_argument(
        "--select",
        action="extend",
        type=lambda names: names.split(","),
        metavar="COLUMN[,...]",
        help="read only these columns of Parquet files",
    )
    group.add_argument("--encoding", help="encoding of input files without a byte order mark (default: UTF-8)")
    group.add_argument("--skip-lines", type=int, metavar="N", help="ignore the first N lines of each input file")
    group.add_argument("--delimiter", metavar="CHAR", help="character between CSV fields (default: detected)")
    group.add_argument(
        "--quoting", action=argparse.BooleanOptionalAction, help="let quote marks enclose CSV cells (default: detected)"
    )
    group.add_argument(
        "--columns",
        action="extend",
        type=lambda names: [name.strip() for name in names.split(",")],
        metavar="COLUMN[,...]",
        help="names for the columns of CSV files that have no header",
    )
    group.add_argument("--nulls", action="append", metavar="TEXT", help="CSV text for a missing value; repeatable")
    group.add_argument(
        "--types",
        action="extend",
        type=column_types,
        metavar="COLUMN=TYPE[,...]",
        help=f"types of CSV columns, such as price=float,zip=str; a type is one of {', '.join(TYPES)}",
    )
    group.add_argument("--decimal", metavar="CHAR", help="decimal separator in CSV files (default: detected)")
    group.add_argument("--date-format", metavar="FORMAT", help="strptime format of CSV dates (default: detected)")
    group.add_argument(
        "--spreadsheet",
        action=argparse.BooleanOptionalAction,
        help="escape every CSV cell that begins like a formula, or none; --in is read by the same rule (default: "
        "escape the cells that a spreadsheet would execute)",
    )
    group.add_argument("--query", metavar="SQL", help="read the rows of a query whose first column is unique")
    group.add_argument("--table", metavar="NAME", help="write each result as a row of this SQL table")
    group.add_argument("--database", metavar="URL", help="database for --query and --table (default: the journal's)")


def _failure_limit(text: str) -> float:
    """Return infinity for no limit, because None means that the option is not set."""
    return math.inf if text.lower() == "none" else whole_number(0, 10**20, "a count, or none for no limit")(text)


def is_named(args: argparse.Namespace) -> bool:
    """Return whether the command line contains `--name`, or an option that applies only to named jobs."""
    return args.name is not None or bool(_options_that_are_set(args, _OPTIONS))


def run(args: argparse.Namespace) -> int:
    """Run the named job, and return the exit code.

    The exit code is 1 if the job failed or has more failures than `--max-failures`, 2 if the options are invalid, and
    otherwise 0. For an incremental job, only the failures since its last finished run count.
    """
    with _interrupting_on_sigterm():
        return _run(args)


@contextmanager
def _interrupting_on_sigterm() -> Iterator[None]:
    """Make SIGTERM stop the job as Ctrl-C does, so that a standby need not wait for missing heartbeats.

    The process then still dies of the signal, which service managers take for a clean stop.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    is_terminated = False

    def on_sigterm(*_: object) -> None:
        nonlocal is_terminated
        if not is_terminated:  # one request can deliver the signal twice, as `timeout` does
            is_terminated = True
            raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, on_sigterm)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if is_terminated:
            signal.raise_signal(signal.SIGTERM)
            os._exit(128 + signal.SIGTERM)  # a container's init process does not die of it


def _run(args: argparse.Namespace) -> int:
    try:
        _check(args)
        source, sinks = _source(args), _sinks(args)
    except BadRequest as error:
        print_notice("job", error)
        return 2
    is_direct = bool(args.direct or args.shipped)
    if is_direct and not sinks:
        print_notice("job", "the results are discarded, because a direct job prints none: to keep them, add --out")
    try:
        with open_client(args, wait=args.wait) as client, _showing("merge"), _showing("progress"):
            route, headers = stages(args.route), dict(args.headers)
            verdict = ""
            try:
                finished = client.run(
                    args.name,
                    source,
                    route,
                    into=sinks,
                    headers=headers,
                    direct="shipped" if args.shipped else is_direct,
                    standby=bool(args.standby),
                    max_failures=None if args.max_failures == math.inf else args.max_failures or 0,
                )
            except TooManyFailures as error:
                summary, *_, next_step = str(error).split("\n")  # the report lists the failures
                finished, verdict = error.run, f"{summary}. {next_step}"
        last_run = finished._jobs.last_run(finished._job) if args.incremental else None
        failures = list(islice(finished._jobs.located_failures(finished._job, last_run), MAX_LISTED_FAILURES))
        _report(args, finished, last_run, failures, verdict, prints_results=not (sinks or is_direct))
        return 1 if verdict else 0
    except KeyboardInterrupt:
        print_notice("job", "interrupted; repeat the command to continue")
        raise


@contextmanager
def _showing(topic: str) -> Iterator[None]:
    """Print the progress of a direct job or of a final merge, and the counts of an incremental run."""
    logger, handler = logging.getLogger(f"palm.client.{topic}"), logging.StreamHandler()
    handler.setFormatter(SafeFormatter("palm job: %(message)s"))
    previous_level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    logger.propagate = False  # the root logger's handler would print each line again
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(previous_level)
        logger.propagate = True


def _options_that_are_set(args: argparse.Namespace, options: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name in options if (value := getattr(args, name)) not in (None, "")}


def _check(args: argparse.Namespace) -> None:
    if args.name is None:
        option = next(iter(_options_that_are_set(args, _OPTIONS))).replace("_", "-")
        raise BadRequest(f"--{option} applies only to a named job: add --name NAME")
    if args.errors == "raise" or args.timeout is not None:
        raise BadRequest(
            "--errors raise and --timeout do not apply to a named job, which records failures and continues"
        )
    if args.ordered and (args.target != "-" or args.table):
        raise BadRequest(
            "a named job writes results to --out or --table as they arrive: "
            "to get them in input order, omit those options and redirect its standard output"
        )
    if args.direct and args.shipped:
        raise BadRequest("--direct lets the workers open the files, and --shipped sends them: give only one")
    if (args.direct or args.shipped) and (args.ordered or args.table or args.query or not _reads_files(args)):
        option = "--shipped" if args.shipped else "--direct"
        raise BadRequest(f"{option} needs files for --in and --out, and keeps no order: change them, or omit {option}")
    if args.query and args.source != "-":
        raise BadRequest("--query and --in are both sources: give only one")
    if args.database and not (args.query or args.table):
        raise BadRequest("--database applies only to --query and --table")
    if "" in (args.columns or ()):
        raise BadRequest("--columns has an empty name: name every column, as in --columns id,price")
    if args.select and not _reads_files(args):
        raise BadRequest("--select needs Parquet files: add --in FILE")
    if not _reads_files(args) and _options_that_are_set(args, _FILE_OPTIONS):
        raise BadRequest("--format, --chunk, --encoding, --skip-lines and the CSV options need files: add --in FILE")
    if args.spreadsheet is not None and not (_reads_files(args) or _writes_csv(args)):
        raise BadRequest("--spreadsheet and --no-spreadsheet need CSV files: add --out FILE.csv")
    if args.incremental and not _reads_files(args):
        raise BadRequest("--incremental needs files: add --in with a directory or a quoted glob")
    if args.continues is not None and not args.incremental:
        raise BadRequest("--continues applies only to an incremental job: add --incremental")
    if _options_that_are_set(args, _SINK_OPTIONS) and not _writes_files(args):
        raise BadRequest("--replace and --partition-by need a folder of files: add --out 'out/{id}.parquet'")
    check_not_an_input(args.target, [args.source])


def _reads_files(args: argparse.Namespace) -> bool:
    is_pipe = os.path.exists(args.source) and not os.path.isfile(args.source) and not os.path.isdir(args.source)
    return args.source != "-" and not is_pipe and not args.source.startswith("kafka://")


def _writes_files(args: argparse.Namespace) -> bool:
    return args.target != "-" and not args.target.startswith("kafka://")


def _writes_csv(args: argparse.Namespace) -> bool:
    from palm.connectors.files.formats.format_table import format_of
    from palm.connectors.files.storage.locations import split_compression

    return _writes_files(args) and format_of(split_compression(args.target)[0]) == "csv"


def _source(args: argparse.Namespace) -> Any:
    from palm.connectors.files.connector import Files  # imported late to keep plain jobs and `--help` fast
    from palm.connectors.sql.query import Query
    from palm.named_jobs.iterator_source import IterableSource

    class InputFiles(Files):
        _UNKNOWN_SUFFIX = "lines"

    class PipedLines(IterableSource):
        def _palm_is_blank(self) -> bool:
            return True  # lines have no header

    if args.query:
        return Query(args.query, url=args.database)
    if _reads_files(args):
        options = _options_that_are_set(args, (*_FILE_OPTIONS, "spreadsheet"))
        return InputFiles(args.source, incremental=bool(args.incremental), continues=args.continues, **options)
    return _kafka(args.source) if args.source.startswith("kafka://") else PipedLines(_piped_lines(args.source))


def _sinks(args: argparse.Namespace) -> list[Any]:
    from palm.connectors.files.connector import Files
    from palm.connectors.sql.table import Table

    sinks: list[Any] = [Table(args.table, url=args.database)] if args.table else []
    if _writes_files(args):
        spreadsheet = args.spreadsheet if _writes_csv(args) else None
        sinks.append(Files(args.target, spreadsheet=spreadsheet, **_options_that_are_set(args, _SINK_OPTIONS)))
    elif args.target != "-":
        sinks.append(_kafka(args.target))
    return sinks


def _kafka(url: str) -> Any:
    from palm.connectors.kafka.connector import Kafka

    parts = urlsplit(url)
    if not parts.netloc or not parts.path.strip("/") or parts.query:
        raise BadRequest(f"{url} does not name a Kafka topic: use kafka://host:9092/topic")
    return Kafka(parts.netloc, parts.path.strip("/"))


def _piped_lines(name: str) -> Iterator[bytes | Unreadable]:
    with open(0 if name == "-" else name, "rb", buffering=0, closefd=name != "-") as pipe:
        for number, line in enumerate(lines(iter(lambda: pipe.read(1 << 16) or b"", b""), MAX_PAYLOAD_BYTES), 1):
            if len(line) > MAX_PAYLOAD_BYTES:
                yield Unreadable(f"line {number} is longer than {MAX_PAYLOAD_BYTES} bytes")
            elif line.strip():
                yield line


def _report(
    args: argparse.Namespace,
    finished: Run,
    last_run: LastRun | None,
    failures: list[tuple[Outcome, Record]],
    verdict: str,
    *,
    prints_results: bool,
) -> None:
    """Print the results of all runs of the job, and the failures, in input order."""
    results = (result for outcome in finished.outcomes() for result in outcome.results) if prints_results else ()
    listed = [] if args.errors == "skip" else failures
    if args.json:
        report = {"name": args.name, "route": stages(args.route), "messages": finished.ledger.sent}
        entries = [failure_entry(outcome) | origin_entry(record) for outcome, record in listed]
        report |= {"ledger": finished.ledger._asdict(), "failures": entries}
        if last_run is not None:
            report["added"] = {"files": last_run.files, "rows": last_run.rows}
        print(json.dumps(report | {"results": list(map(as_json, results))} if prints_results else report))
        if verdict:
            print_notice("job", verdict)
        return
    on_terminal = sys.stdout.isatty()
    with closing(ResultWriter("-")) as output:
        for result in results:
            output.write((escape_payload(result) if on_terminal else result) + b"\n")
        output.flush()
    for outcome, record in listed:
        is_result = outcome.sequence is None  # only its payload shows its key
        print_notice("job", failure_line(outcome, record) if is_result else failure_summary(outcome, record))
    if verdict:
        print_notice("job", verdict)
    print_notice("job", finished.ledger)
