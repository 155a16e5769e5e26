"""`palm job`: send each input line as a message, and print each result on its own line as it arrives."""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from contextlib import ExitStack
from io import RawIOBase
from typing import Any, Iterator

from palm.cli import named_job
from palm.cli.cluster import add_client_options, add_header_option, add_wait_option, as_json, open_client, route, stages
from palm.cli.options import seconds
from palm.cli.output import error_entry, escape_payload, print_error, print_notice
from palm.cli.output_files import ResultWriter
from palm.cli.parser import CommandParser
from palm.core.ledger import Ledger
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.lines import lines
from palm.errors import BadRequest, MessageFailed, PalmError, PayloadTooLarge
from palm.messaging.jobs.job import Job

READ_BYTES = 1 << 16
MAX_LISTED_FAILURES = 100

_FILE_WITH_COLUMNS = re.compile(r"\.(csv|tsv|(?P<parquet>parquet|pq))(\.(gz|gzip|bz2|xz|zst|lz4|zip))?$", re.IGNORECASE)


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("route", type=route, help="function to call (my_server.f) or a pipeline (first.f,second.g)")
    parser.extra_argument_hint = "; to read messages from a file, use --in FILE"
    parser.add_argument(
        "--in", dest="source", default="-", metavar="FILE", help="input file, one message per line (default: stdin)"
    )
    parser.add_argument(
        "--out", dest="target", default="-", metavar="FILE", help="output file, one result per line (default: stdout)"
    )
    parser.add_argument("--ordered", action="store_true", help="print results in input order")
    parser.add_argument(
        "--errors",
        choices=["raise", "yield", "skip"],
        default="yield",
        help="action when a message fails: stop the job (raise), report it on stderr (yield) or only count it (skip); "
        "default: %(default)s",
    )
    parser.add_argument("--timeout", type=seconds, default=None, metavar="S", help="seconds to wait for each result")
    parser.add_argument("--record", default="", metavar="FILE", help="append a recording to FILE, for `palm calibrate`")
    named_job.add_options(parser)
    add_header_option(parser)
    add_wait_option(parser)
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Run the job, and return the exit code.

    The exit code is 0 if every message was delivered, 1 if a message or the job failed, and 2 if a file cannot be
    opened.
    """
    if named_job.is_named(args):
        return named_job.run(args)
    with ExitStack() as files:
        try:
            source = files.enter_context(_open_source(args.source))
            target = None
            if not (args.json and args.target == "-"):  # otherwise the results are part of the JSON output
                target = ResultWriter(args.target)
                files.callback(target.close)
                target.check_not_an_input(source)
        except OSError as error:
            print_notice("job", f"{error.filename}: {error.strerror}{_advice(error, args.source)}")
            return 2
        except BadRequest as error:
            print_notice("job", error)
            return 2
        return _run(args, source, target)


def _advice(error: OSError, source: str) -> str:
    needs_name = isinstance(error, IsADirectoryError) or "*" in source or "://" in source
    if needs_name and error.filename == source:
        return "; only a named job reads a directory, glob or URL: add --name NAME"
    return ""


def _run(args: argparse.Namespace, source: RawIOBase, target: ResultWriter | None) -> int:
    started_at = time.monotonic()
    collected: list[dict[str, str]] = []
    failures = _Failures(args)
    job: Job | None = None
    code = 0
    on_terminal = args.target == "-" and sys.stdout.isatty()  # a progress bar would garble the results
    try:
        with open_client(args, wait=args.wait) as client:
            job = client.job(
                _messages(source, failures),
                stages(args.route),
                ordered=args.ordered,
                errors=args.errors,
                headers=dict(args.headers),
            )
            try:
                for result in client.submit(job, timeout=args.timeout, progress=not (args.json or on_terminal)):
                    if isinstance(result, PalmError):
                        failures.report_failure(result)
                    elif target is None:
                        collected.append(as_json(result))
                    else:
                        target.write((escape_payload(result) if on_terminal else result) + b"\n")
                if target is not None:
                    target.flush()
            finally:
                # Closing the client cancels the remaining messages, so that the final counts include them.
                client.close()
    except BrokenPipeError:
        raise
    except (PalmError, OSError, TypeError) as error:
        print_error("job", error, debug=args.debug)
        failures.has_bad_payload |= _is_bad_payload(error)
        code = 1
    finally:
        elapsed_s = time.monotonic() - started_at
        if job is not None:
            _advise_name_for_rows(args, failures, job.ledger)
        if job is not None and not args.json:
            ledger = failures.add_unsent(job.ledger)
            print_notice("job", f"{ledger}  ({_rate(ledger, elapsed_s):,.0f}/s)")
    if job is None:
        return 1
    ledger = failures.add_unsent(job.ledger)
    if args.json:
        _print_json(args, ledger, elapsed_s, failures.listed, collected if target is None else None)
    return 1 if ledger.delivered < ledger.sent else code


def _is_bad_payload(error: Exception) -> bool:
    """Whether the function did not run because of its payload. Any other reason has its own subclass."""
    return type(error) is MessageFailed


def _advise_name_for_rows(args: argparse.Namespace, failures: _Failures, ledger: Ledger) -> None:
    """Explain the failures of a file with columns. This comes last, or an error for each line would hide it."""
    has_only_failures = ledger.failed > 0 and not ledger.delivered
    is_unexplained = args.errors == "skip" and has_only_failures  # such a job gets no errors
    if not (failures.has_bad_payload or is_unexplained):
        return
    if found := _FILE_WITH_COLUMNS.search(args.source):
        kind = "Parquet" if found["parquet"] else "CSV"
        advice = f"the rows of a {kind} file need --name NAME; without it, each line is sent unchanged as one message"
        print_notice("job", advice)


class _Failures:
    """Reports failed messages by input line number, including lines that were too long to send."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.listed: list[dict[str, Any]] = []
        self.has_bad_payload = False
        self._errors = args.errors
        self._too_long: list[int] = []

    def report_too_long(self, line: int) -> None:
        """Report a line that is too long to send. With `--errors raise`, raise PayloadTooLarge instead."""
        error = PayloadTooLarge(f"line {line} is longer than {MAX_PAYLOAD_BYTES} bytes and was not sent: split it")
        if self._errors == "raise":
            raise error
        self._too_long.append(line)
        if self._errors == "yield":
            self._report(line, error, str(error))

    def report_failure(self, error: PalmError) -> None:
        self.has_bad_payload |= _is_bad_payload(error)
        sequence = getattr(error, "sequence", None)
        if sequence is None:
            self._report(None, error, str(error))
            return
        line = sequence + 1
        for skipped_line in self._too_long:  # in ascending order
            line += skipped_line <= line
        self._report(line, error, f"line {line}: {error}")

    def add_unsent(self, ledger: Ledger) -> Ledger:
        """Return the job's message counts, in which each input line that was never sent is counted as a failed
        message.
        """
        unsent = len(self._too_long)
        return ledger._replace(sent=ledger.sent + unsent, failed=ledger.failed + unsent)

    def _report(self, line: int | None, error: PalmError, text: str) -> None:
        if len(self.listed) < MAX_LISTED_FAILURES:
            self.listed.append({"line": line, **error_entry(error)})
        print_notice("job", text)


def _print_json(
    args: argparse.Namespace,
    ledger: Ledger,
    elapsed_s: float,
    failures: list[dict[str, Any]],
    results: list[dict[str, str]] | None,
) -> None:
    value: dict[str, Any] = {
        "route": stages(args.route),
        "messages": ledger.sent,
        "seconds": round(elapsed_s, 6),
        "messages_per_s": round(_rate(ledger, elapsed_s), 1),
        "ledger": ledger._asdict(),
        "failures": failures,
    }
    if results is not None:
        value["results"] = results
    print(json.dumps(value))


def _rate(ledger: Ledger, elapsed_s: float) -> float:
    return ledger.sent / elapsed_s if elapsed_s else 0.0


def _open_source(name: str) -> RawIOBase:
    """Open the input file or stdin without buffering.

    With buffering, a thread that is still blocked in `read` at exit would hold the buffer's lock, and Python could not
    shut down cleanly.
    """
    return open(0, "rb", buffering=0, closefd=False) if name == "-" else open(name, "rb", buffering=0)


def _messages(source: RawIOBase, failures: _Failures) -> Iterator[bytes]:
    """Yield each input line as soon as it is complete."""
    for number, line in enumerate(lines(iter(lambda: source.read(READ_BYTES) or b"", b""), MAX_PAYLOAD_BYTES), 1):
        if len(line) <= MAX_PAYLOAD_BYTES:
            yield line
        else:
            failures.report_too_long(number)
