"""The routes and sinks that an incremental job can use, and the errors for the others."""

from __future__ import annotations

from itertools import zip_longest
from typing import Sequence

from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.core.route import Route, Stage
from palm.errors import BadRequest
from palm.named_jobs.connector import Connector, Sink, is_one_file, replaces_folder
from palm.named_jobs.iterable_sources import description_of

_REPLACE = ", replace=True"


def is_incremental(source: object) -> bool:
    return isinstance(source, Connector) and source._palm_is_incremental


def with_reload_advice(reason: str) -> str:
    """Complete the failure of an unreadable row, which a retry does not send."""
    return (
        f"{reason}. If no row of the file could be read, correct the file or the options, and the next run reads it "
        "again. Otherwise replace the whole day or other partition in a separate job"
    )


def check_new_job(sinks: Sequence[Sink]) -> None:
    if any(map(replaces_folder, sinks)):
        raise BadRequest(
            "incremental=True cannot be used with replace=True, because one late row would delete all earlier rows of "
            "its partition or folder: omit replace, and correct a day in a separate job that is not incremental"
        )


def with_replace_dropped(stored: Sequence[str], current: Sequence[str]) -> list[str]:
    """Return the stored descriptions of a job's sinks, without `replace` wherever the run has left it out."""
    pairs = zip_longest(stored, current[: len(stored)], fillvalue=_REPLACE)
    return [before if _REPLACE in now else before.replace(_REPLACE, "") for before, now in pairs]


def check_sinks(sinks: Sequence[Sink]) -> None:
    """Raise BadRequest unless every run can add to the sinks."""
    for sink in sinks:
        if is_one_file(sink):
            raise BadRequest(
                f"an incremental job cannot add to the single file {description_of(sink)}: "
                "write to a folder, as in 'out/{id}.parquet'"
            )


def check_route(route: Route, instances: Sequence[Instance]) -> None:
    """Raise BadRequest for a reduction or a window. Timers show only in a stage's description."""
    for stage, instance in zip(route, instances, strict=True):
        if kind_named(instance.kind).reduces or instance.kind == "WindowedServer":
            raise stage_refusal(stage, instance.class_name)


def stage_refusal(stage: Stage, class_name: str) -> BadRequest:
    """Return the error for a stage that would take the end of a run for the end of the input."""
    return BadRequest(
        f"an incremental job cannot use {stage}, because a {class_name} needs to know where the input ends: "
        "use a KeyedServer for running totals, or omit incremental=True"
    )
