"""`palm jobs`: list, show, retry and delete the named jobs in a journal. This command needs no running cluster."""

from __future__ import annotations

import argparse
import json
import os
from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING, Any

from palm.cli.cluster import as_json
from palm.cli.options import add_action_options
from palm.cli.output import error_entry, format_time, print_notice, print_outcome, print_table, print_text
from palm.cli.parser import CommandParser
from palm.core.route import parse_route
from palm.core.text.printable import one_line
from palm.errors import BadRequest
from palm.named_jobs.failure_report import failure_summary

if TYPE_CHECKING:
    from palm.messaging.jobs.message_outcomes import Outcome
    from palm.named_jobs.jobs import JobInfo, NamedJobs
    from palm.wire.source_record import Record

MAX_LISTED_FAILURES = 100


def add_arguments(parser: CommandParser) -> None:
    parser.set_defaults(action=_list, journal="", namespace="palm", json=False)
    add_action_options(parser)
    actions = parser.add_subparsers(metavar="ls|show|failures|outcomes|retry|reset-watermark|delete")
    for action_name, action, summary in (
        ("ls", _list, "list the jobs with their states and counts (the default)"),
        ("show", _show, "show a job's source, route, sinks, counts, owner, watermarks and first failures"),
        ("failures", _failures, "print every failed message with its error, one per line"),
        ("outcomes", _outcomes, "print the outcome of every message as JSON, one per line"),
        ("retry", _retry, "queue a job's failed messages, which the running job or its next run sends again"),
        ("reset-watermark", _reset_watermark, "move a stream's watermark back, and keep its state"),
        ("delete", _delete, "delete a job and its outcomes, so that its name can be reused; sinks keep their data"),
    ):
        subparser = actions.add_parser(
            action_name, help=summary, description=summary, aliases=["list"] if action_name == "ls" else []
        )
        if action_name != "ls":
            subparser.add_argument("name", help="name of the job")
        if action is _retry:
            subparser.add_argument("--late", action="store_true", help="also add late events to their windows")
        if action is _reset_watermark:
            subparser.add_argument("--to", type=float, metavar="SECONDS", help="new watermark (default: none)")
            subparser.add_argument("--stage", metavar="SERVER.FUNCTION", help="windowed stage, if there are several")
        add_action_options(subparser)
        subparser.set_defaults(action=action)


def run(args: argparse.Namespace) -> int:
    """Run the chosen action. Returns exit code 0 on success, and 1 if the job does not exist or the journal cannot be
    used.
    """
    from palm.journal.urls import open_journal
    from palm.named_jobs.jobs import NamedJobs  # imported late to keep `--help` fast
    from palm.tasks.table import is_missing

    url = args.journal or os.environ.get("PALM_JOURNAL", "")
    with closing(open_journal(url)) as journal:
        if url and is_missing(journal):
            raise BadRequest(f"the journal {journal.url} does not exist")
        args.journal = journal.url
        args.action(NamedJobs(journal, args.namespace), args)
    return 0


def failure_entry(outcome: Outcome) -> dict[str, Any]:
    return {"sequence": outcome.sequence, "id": outcome.id, **error_entry(outcome.error)}


def origin_entry(record: Record) -> dict[str, Any]:
    return {} if record.file is None else {"file": record.file, "line": record.line}


def _list(jobs: NamedJobs, args: argparse.Namespace) -> None:
    infos = jobs.list()
    if args.json:
        print(json.dumps(list(map(_entry, infos))))
        return
    if not infos:
        print_notice("jobs", f"no named jobs for namespace {args.namespace!r} in {args.journal}")
        return
    rows: list[tuple[str, ...]] = [("NAME", "STATE", "READ", "DELIVERED", "FAILED", "UPDATED", "ROUTE")]
    for job in infos:
        sent, delivered = job.ledger.sent, job.ledger.delivered
        failed = sent - delivered - job.ledger.in_flight + job.failed_results
        counts = (f"{count:,}" for count in (sent, delivered, failed))
        state = job.state if job.share_done is None or job.state == "finished" else f"{job.state} ({_percent(job)})"
        rows.append((job.name, state, *counts, format_time(job.updated_at), _route(job)))
    print_table(rows)
    for job in infos:
        if job.merging:
            print_notice("jobs", f"{job.name} is {job.merging}")


def _show(jobs: NamedJobs, args: argparse.Namespace) -> None:
    from palm.cli.job_status import status_fields  # imported late to keep `--help` fast

    job = jobs.info(args.name)
    status = jobs.statuses([job])[job.name]
    failures = list(islice(jobs.located_failures(job), MAX_LISTED_FAILURES if args.json else 10))
    if args.json:
        entries = [failure_entry(outcome) | origin_entry(record) for outcome, record in failures]
        print(json.dumps(_entry(job) | status.as_dict() | {"failures": entries}))
        return
    fields = _entry(job) | {"route": _route(job), "sinks": ", ".join(job.sinks), "ledger": job.ledger}
    fields["results"] = job.failed_results and f"{fields.pop('failed_results'):,} failed"
    fields["merging"] = job.merging.removeprefix("merging ")  # the label says it
    if job.share_done is not None:
        fields.pop("share_done", None)
        fields["done"] = f"{_percent(job)} of the input"
    failure_fields = [("failure", failure_line(*failure)) for failure in failures]
    for key, value in [*fields.items(), *status_fields(job, status), *failure_fields]:
        if value:
            print_text(f"{key:>10}  {one_line(value)}")


def _failures(jobs: NamedJobs, args: argparse.Namespace) -> None:
    for outcome, record in jobs.located_failures(jobs.info(args.name)):
        if args.json:
            print(json.dumps(_outcome_entry(outcome) | origin_entry(record)))
        else:
            print(one_line(failure_line(outcome, record)))


def _outcomes(jobs: NamedJobs, args: argparse.Namespace) -> None:
    for outcome in jobs.outcomes(args.name):
        print(json.dumps(_outcome_entry(outcome)))


def _retry(jobs: NamedJobs, args: argparse.Namespace) -> None:
    count = jobs.retry(args.name, late=args.late)
    job = jobs.info(args.name)
    if args.json:
        print(json.dumps({"queued": count}))
    elif not count:
        print_notice("jobs", f"the job {args.name!r} has no failed messages that can be sent again")
    elif job.state == "running":
        print_notice("jobs", f"{count} queued; the running job will send them again")
    else:
        print_notice("jobs", f"{count} queued; to send them, repeat the command or program that ran the job")
    if count:
        print_notice("jobs", _repeated_stages(jobs, job))


def _repeated_stages(jobs: NamedJobs, job: JobInfo) -> str:
    if jobs.stream_of(job)._has_keyed_stage():
        return "each event resumes after the last keyed stage that it has passed, and repeats the other stages since"
    stages = ", ".join(map(str, parse_route(job.route)))
    return f"each message starts from the first stage, which repeats any that have succeeded for it: {stages}"


def _reset_watermark(jobs: NamedJobs, args: argparse.Namespace) -> None:
    jobs.stream(args.name).reset_watermark(args.to, stage=args.stage)
    print_outcome(
        "jobs",
        {"reset": args.name},
        "reset; to count the events that were late, use `palm jobs retry --late`",
        as_json=args.json,
    )


def _delete(jobs: NamedJobs, args: argparse.Namespace) -> None:
    jobs.delete(args.name)
    print_outcome("jobs", {"deleted": args.name}, f"deleted {args.name!r}", as_json=args.json)


def _entry(job: JobInfo) -> dict[str, Any]:
    return {
        "name": job.name,
        "state": job.state,
        "source": job.source,
        "route": job.route,
        "sinks": job.sinks,
        "created_at": format_time(job.created_at),
        "updated_at": format_time(job.updated_at),
        "ledger": job.ledger._asdict(),
        "error": job.error,
    } | {name: value for name in ("merging", "failed_results", "share_done") if (value := getattr(job, name))}


def _outcome_entry(outcome: Outcome) -> dict[str, Any]:
    entry = failure_entry(outcome) if outcome.error else {"sequence": outcome.sequence, "id": outcome.id, "error": None}
    return entry | {"payload": as_json(_as_bytes(outcome.payload)), "results": list(map(as_json, outcome.results))}


def _as_bytes(payload: Any) -> bytes:
    from palm.payloads.codecs import encode_value

    return b"" if payload is None else encode_value(payload)


def failure_line(outcome: Outcome, record: Record) -> str:
    payload = _as_bytes(outcome.payload)[:200].decode(errors="backslashreplace")
    return f"{failure_summary(outcome, record)}; payload: {payload}"


def _percent(job: JobInfo) -> str:
    return f"{int(100 * (job.share_done or 0))}%"


def _route(job: JobInfo) -> str:
    return " -> ".join(map(str, parse_route(job.route)))
