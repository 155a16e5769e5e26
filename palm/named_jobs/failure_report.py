"""The text of `TooManyFailures`, and the line that describes one failure there and in the shell."""

from __future__ import annotations

import shlex
from itertools import islice
from typing import TYPE_CHECKING

from palm.core.text.printable import one_line
from palm.errors import UnreadableRecord

if TYPE_CHECKING:
    from palm.messaging.jobs.message_outcomes import Outcome
    from palm.named_jobs.jobs import JobInfo, NamedJobs
    from palm.wire.source_record import Record

MAX_SHOWN_FAILURES = 5
MAX_LINE_LENGTH = 1000


def describe_failures(
    jobs: NamedJobs, job: JobInfo, count: int, max_failures: int | None, *, is_incremental: bool, has_withheld: bool
) -> str:
    """Return a summary, an indented line for each of the first failures, and the next step."""
    located = jobs.located_failures(job, jobs.last_run(job) if is_incremental else None)
    failures = list(islice(located, MAX_SHOWN_FAILURES))
    counted = "1 failure" if count == 1 else f"{count:,} failures"
    summary = f"the job {job.name!r} has {counted}{' in this run' if is_incremental else ''}"
    summary += f", and max_failures is {max_failures}"
    if has_withheld:
        summary += ", so it has withheld its output"
    lines = [f"  {one_line(failure_summary(*failure)):.{MAX_LINE_LENGTH}}" for failure in failures]
    name = shlex.quote(job.name)
    if count > len(failures):
        lines.append(f"  ... `palm jobs failures {name}` lists them all")

    is_unreadable = [isinstance(outcome.error, UnreadableRecord) for outcome, _ in failures]
    steps = []
    if not all(is_unreadable):
        steps.append(f"Fix the cause, run `palm jobs retry {name}`, and run the job again.")
    if any(is_unreadable):
        steps.append("A retry cannot send rows that could not be read.")
        if not is_incremental:
            steps.append(
                "Correct the input or its options, and start a new job. It writes the other rows again, so first "
                "remove those that this job has added to a folder or table, or replace them."
            )
    steps.append(f"To accept the failures, run the job with max_failures={count} (--max-failures {count}).")
    return "\n".join([summary, *lines, " ".join(steps)])


def failure_summary(outcome: Outcome, record: Record) -> str:
    label = outcome.id if outcome.sequence is None else f"message {outcome.sequence}"
    # Most errors of a source name the place themselves.
    if record.file is None or isinstance(outcome.error, UnreadableRecord) and record.file in str(outcome.error):
        return f"{label}: {outcome.error}"
    place = record.file if record.line is None else f"{record.file}, line {record.line}"
    return f"{label}: {outcome.error} (in {place})"
