"""The fields that tie a log record to the message that its function is handling."""

from __future__ import annotations

import logging

from palm.core.message import Batch
from palm.runtime.logs.extras import text_of
from palm.runtime.user_code.envelope import CURRENT
from palm.wire.metadata import metadata_of


def log_fields() -> dict[str, str]:
    """Return the `task`, `job` and `trace` of the message that the calling function is handling, for your own logs.

    These are the fields that `palm run --json-logs` adds. See docs/operations.md#logs for examples with a plain
    formatter and with structlog.

    Returns:
        The fields that have a value. The dict is empty outside a server function, and in a call for a batch of several
        messages.

    Example:
        structlog.get_logger().info("sent", **palm.log_fields())
    """
    work = CURRENT.get()
    if work is None or len(work.together) > 1:
        return {}
    header = work.batch.header
    fields = {
        "task": task_id_of(work.batch, work.index),
        "job": f"{header.job.client}/{header.client_job_number}",
        "trace": metadata_of(work.batch, work.index).trace.hex(),
    }
    return {name: value for name, value in fields.items() if value}


def add_log_fields(record: logging.LogRecord) -> None:
    """Give a record of the user's loggers the attributes `palm_task`, `palm_job` and `palm_trace`, unless it has them.

    PALM's own records are left alone, because they may be about another message.
    """
    if text_of(record.name).partition(".")[0] != "palm":
        for name, value in log_fields().items():
            vars(record).setdefault(f"palm_{name}", value)


def task_id_of(batch: Batch, index: int) -> str:
    """Return the id of the task that a message belongs to, or "" if it is not a task's."""
    metadata = metadata_of(batch, index)
    if not (metadata.fence or metadata.stored_stages):  # earlier dispatchers send no fence
        return ""
    id = metadata.id_of(int(batch.sequences[index]))
    return id if metadata.part is None else id.removesuffix(f"#{metadata.part}")
