"""Runs a project's Django tasks in the simulator."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from django.db import connections

from palm.django.backend import FUNCTION, Backend
from palm.django.journal import DjangoJournal
from palm.django.worker import choose_queues, prepare_connections, worker_class
from palm.errors import BadRequest
from palm.journal import forks
from palm.sim.database_journal import DatabaseJournal
from palm.sim.user_code.patching.patches import Patches, set_environment_variables
from palm.tasks.table import TaskTable
from palm.testing import Simulation


def start_workers(
    sim: Simulation,
    *,
    backend: str | None = None,
    queues: Sequence[str] | None = None,
    instances: int = 1,
    concurrency: int | None = None,
) -> None:
    """Start the servers that `manage.py palm_worker` runs, in a simulation. Call it before enqueueing tasks.

    The tasks' database must be that of `sim.postgres()`, or an SQLite file in `sim.folder`. A backend with the option
    `JOURNAL` uses the simulated journal instead.

    Args:
        sim: The simulation.
        backend: The entry in `TASKS`, by default the first that uses PALM.
        queues: The queues to run, by default all in `QUEUES`.
        instances: How many workers to start for each queue.
        concurrency: How many tasks each worker runs at once, by default one.

    Raises:
        BadRequest: If the tasks' database is not part of the simulation.
        django.core.management.CommandError: If the backend or a queue does not exist.

    Example:
        sim.postgres(setup=migrate)
        start_workers(sim, instances=2)
        result = send_invoice.enqueue(7)
        sim.run(10)
    """
    chosen = choose_queues(backend, queues if queues is None or isinstance(queues, str) else ",".join(queues))
    url, patches = _journal_url(sim, chosen[0][0]), Patches()
    sim.cluster.world.stacks.at_close(patches.restore)
    patches.undo.append(partial(set_environment_variables, {"PALM_JOURNAL": os.environ.get("PALM_JOURNAL")}))
    os.environ["PALM_JOURNAL"] = url
    aliases, usual_table = {entry.alias for entry, _ in chosen}, Backend._table

    def table(entry: Backend) -> TaskTable:
        if entry.alias not in aliases:
            return usual_table(entry)
        journal = sim.cluster.world.journal if entry.journal_url else DjangoJournal(entry.database)
        return TaskTable(journal, sim.cluster.namespace)

    patches.set(Backend, "_table", table)
    patches.simulate(forks, "register", lambda *arguments: None)  # it would take other processes for forked children
    sim.cluster.world.journal.publish("", "")  # dispatchers must start without a first task, to declare SCHEDULES
    prepare_connections()
    for entry, queue in chosen:
        server = worker_class(entry, concurrency)
        sim.serve(server, name=entry.server_for(queue), functions=[FUNCTION], instances=instances)


def _journal_url(sim: Simulation, backend: Backend) -> str:
    """Return the URL at which simulated processes find the backend's journal, or "" for the simulated journal."""
    if backend.journal_url:
        return ""
    journal, simulated = DjangoJournal(backend.database), sim.cluster.world.journal
    if journal.dialect == "sqlite":
        if Path(connections[backend.database].settings_dict["NAME"]).is_relative_to(sim.folder):
            url, others = journal.connection_string(), simulated.open_database
            simulated.open_database = lambda wanted: (
                DatabaseJournal(url, simulated) if wanted == url else others(wanted)
            )
            return url
    elif simulated.at(url := journal.connection_string()) is not simulated:
        return url
    raise BadRequest(
        f"the tasks are in the database {backend.database!r}, which is not part of the simulation: first call "
        "sim.postgres(setup=...), which replaces a default database on PostgreSQL, or move SQLite's file to sim.folder"
    )
