"""The lines in which `palm jobs show` gives a job's owner and the watermarks of its stages."""

from __future__ import annotations

from typing import Iterator

from palm.cli.output import format_time
from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.status import JobStatus, StageStatus
from palm.runtime.client.running_jobs import duration_text

_YEAR_1990_S, _YEAR_3000_S = 631_152_000, 32_503_680_000


def status_fields(job: JobInfo, status: JobStatus) -> Iterator[tuple[str, str]]:
    """Yield a label and a text for each line."""
    if job.state == "running" and status.owner:
        yield "owner", str(status.owner)
    for stage in status.stages:
        yield "stage", f"{stage.stage}: {_watermark_text(stage)}, {stage.waiting:,} waiting, {stage.late:,} late"
        if stage.holdup:
            yield "holdup", stage.holdup


def _watermark_text(stage: StageStatus) -> str:
    if stage.watermark is None:
        return "no watermark yet"
    delay = "" if stage.delay_s is None else f" ({duration_text(stage.delay_s)} behind)"
    if _YEAR_1990_S <= stage.watermark < _YEAR_3000_S:
        return f"watermark {format_time(stage.watermark)}{delay}"
    return f"watermark {stage.watermark}{delay}"  # probably not a Unix time
