"""Renders clients, jobs and clusters as HTML tables for notebooks. All text is escaped."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING

from palm.core.text.printable import one_line
from palm.runtime.client.survey import InstanceStatus, role_name

if TYPE_CHECKING:
    from palm.messaging.jobs.runner import JobRunner


def html_table(title: str, rows: Sequence[Mapping[str, object]]) -> str:
    """Render an HTML table. All rows must have the same keys."""
    head = "".join(f"<th>{_escape_cell(name)}</th>" for name in rows[0]) if rows else ""
    body = "".join(f"<tr>{''.join(f'<td>{_escape_cell(value)}</td>' for value in row.values())}</tr>" for row in rows)
    return (
        f"<p>{_escape_cell(title)}</p>"
        + f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>" * bool(rows)
    )


def job_row(job: JobRunner) -> dict[str, object]:
    """Return a table row with a job's route, state and message counts."""
    ledger = job.ledger
    if job.has_ended:
        state = "results unread" if ledger.in_flight else "finished"
    else:
        state = "running" if job.was_submitted else "not submitted"
    counts = {name.replace("_", " "): count for name, count in ledger._asdict().items()}
    return {"route": " → ".join(map(str, job.route)), "state": state, **counts}


def _escape_cell(value: object) -> str:
    return escape(one_line("" if value is None else value))


class Cluster(list[InstanceStatus]):
    """A list of instances, each with its state at the time of the survey."""

    def _repr_html_(self) -> str:
        return html_table(
            "Cluster" if self else "Cluster: no servers",
            [
                {
                    "server": status.instance.server,
                    "instance": status.instance.peer,
                    "host": status.instance.host,
                    "state": status.state,
                    "role": role_name(status.instance.role),
                    "in flight": None if status.pong is None else status.pong.in_flight,
                    "messages/s": None if status.rate is None else round(status.rate, 1),
                    "detail": status.detail,
                }
                for status in self
            ],
        )
