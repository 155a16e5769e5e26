"""`TaskCatalog`, the tasks that one of a worker's child processes has imported."""

from __future__ import annotations

import json
import logging
from typing import Callable

from django.db import close_old_connections, connections

from palm.django.backend import FUNCTION, SERVER, Backend, schedule_of
from palm.django.declarations import run_options
from palm.django.results import Call, task_at
from palm.django.tasks_api import signals
from palm.runtime.user_code.declarations.options import Options
from palm.tasks.declared_schedules import DeclaredSchedule
from palm.tasks.django_tasks import is_raised_by_task
from palm.tasks.names import task_name

log = logging.getLogger("palm.server")


class TaskCatalog:
    """Implements `palm.runtime.children.server.Catalog`."""

    def __init__(self, backend: Backend, check: Callable[[], object], start_s: float) -> None:
        self.start_ns = int(max(0, start_s) * 1e9)
        self._backend = backend
        self._check = check
        self._options: dict[str, Options] = {}
        self._errors: dict[str, BaseException] = {}
        self._unknown = run_options(None, None)
        self._logged: set[str] = set()

    def check(self) -> None:
        self._check()
        connections.close_all()

    def load(self, name: str) -> tuple[Options, list[DeclaredSchedule]]:
        """Import a task, and return its options and its schedules. Raises whatever the import raises."""
        try:
            self._options[name] = run_options(task_at(name), self._backend.options.get("TIMEOUT"))
            self._errors.pop(name, None)
        except BaseException as error:  # re-raised, and again by `decode` for each of the tasks
            self._errors[name] = error
            raise
        finally:
            schedules = self._schedules_of(name)  # also to log those that cannot fire
            close_old_connections()
        return self._options[name], schedules

    def _schedules_of(self, task: str) -> list[DeclaredSchedule]:
        schedules = []
        for name, entry in self._backend.options.get("SCHEDULES", {}).items():
            if entry["task"] != task:
                continue
            try:
                self._raise_import_error(task)
                schedules.append(schedule_of(self._backend, name))
            except BaseException as error:  # importing the task can raise anything
                if name not in self._logged:
                    self._logged.add(name)
                    log.error("schedule %r does not fire in this worker: %r", name, error)
        return schedules

    def options_for(self, payload: bytes) -> Options:
        return self._options.get(task_name(f"{SERVER}.{FUNCTION}", payload), self._unknown)

    def decode(self, payload: bytes, priority: int) -> Call:
        """Read a payload, or raise the error of its task's import. Another import here could crash or hang."""
        name = json.loads(payload)["task"]
        self._raise_import_error(name)
        return Call.decode(payload, priority, self._backend.alias)

    def _raise_import_error(self, name: str) -> None:
        if (error := self._errors.get(name)) is not None:
            vars(error).pop("__notes__", None)  # each task adds its own
            raise error

    def on_killed(self, id: str) -> None:
        """Send `task_finished` for a task that has failed because its process was killed or has crashed."""
        backend = self._backend
        try:
            info = backend._table().info(id)
            if info.error is not None and not is_raised_by_task(info.error):
                signals.task_finished.send_robust(type(backend), task_result=backend.get_result(id))
        except BaseException as error:  # the task's outcome is stored, so only the signal is lost
            log.warning("cannot send task_finished for task %r: %r", id, error)
        finally:
            connections.close_all()
