"""The lines in which `palm jobs show` gives a job's owner and the watermarks of its stages.

### palm jobs show

The command gives the last commit's view of each windowed or timed stage that has received an event. In `--json`,
`owner` has `host`, `pid` and `client`, or is null if the job is not a running stream. Each entry of `stages` has these
keys:

| Key | Value |
|---|---|
| `stage`, `position` | the server and function, and their index in the route |
| `watermark` | the event time in seconds, or null if there is none yet |
| `delay_s` | how far the watermark is behind the clock; null if the job has finished |
| `waiting` | the events that a timed stage has stored, also behind a failed timer, and has yet to run |
| `is_waiting_exact` | false if `waiting` is only a lower bound |
| `late` | the late events that have not been replayed |
| `is_pending` | whether any window, event or timer waits for the watermark |
| `holdup` | the source or partition that holds the watermark back, as a sentence |

The delay is meaningful only if event times are Unix times. A windowed stage adds each event to its windows at once, so
it has none waiting. Messages that the job has read but not yet processed are in flight in its ledger.

Releases up to 0.7.0 record neither the owner nor the number of waiting events. After one of them has claimed a job, its
owner is null, and the command counts only among the stage's first 100,000 events and timers. It also counts at most
100,000 events behind failed timers.
"""

from __future__ import annotations

from typing import Iterator

from palm.cli.output import format_time
from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.status import JobStatus, StageStatus
from palm.runtime.client.running_jobs import duration_text

_YEAR_1990_S, _YEAR_3000_S = 631_152_000, 32_503_680_000


def status_fields(job: JobInfo, status: JobStatus) -> Iterator[tuple[str, str]]:
    """Yield a label and a text for each line."""
    if job.state == "running" and (status.owner or status.stages):
        yield "owner", str(status.owner or "a process of release 0.7.0 or earlier")
    for stage in status.stages:
        yield "stage", f"{stage.stage}: {_watermark_text(stage)}, {_counts_text(stage)}"
        if stage.holdup:
            yield "holdup", stage.holdup


def _watermark_text(stage: StageStatus) -> str:
    if stage.watermark is None:
        return "no watermark yet"
    delay = "" if stage.delay_s is None else f" ({duration_text(stage.delay_s)} behind)"
    if _YEAR_1990_S <= stage.watermark < _YEAR_3000_S:
        return f"watermark {format_time(stage.watermark)}{delay}"
    return f"watermark {stage.watermark}{delay}"  # probably not a Unix time


def _counts_text(stage: StageStatus) -> str:
    bound = "" if stage.is_waiting_exact else "at least "
    return f"{bound}{stage.waiting:,} waiting, {stage.late:,} late"
