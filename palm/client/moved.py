"""Lets pickles that earlier releases wrote find their classes, such as `Outcome` and `TaskInfo`.

A pickle names the module that defined each class. These classes have moved since release 0.4.0 or 0.3.0.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from importlib.abc import Loader  # slow to import

MOVED = {
    "palm.client.durable.connector": ["palm.named_jobs.connector", "palm.named_jobs.unreadable"],
    "palm.client.durable.jobs": ["palm.named_jobs.jobs"],
    "palm.client.durable.streams.reading": ["palm.named_jobs.streams.reading"],
    "palm.client.durable.unreadable": ["palm.named_jobs.unreadable"],
    "palm.client.jobs.message_outcomes": ["palm.client_core.jobs.message_outcomes"],
    "palm.client.message_outcomes": ["palm.client_core.jobs.message_outcomes"],
    "palm.client.tasks.records": ["palm.tasks.records"],
    "palm.client.tasks.schedules": ["palm.tasks.schedules"],
    "palm.wire.declared": ["palm.payloads.declared"],  # has the type of a field of `JobInfo`
}
"""The modules that now define the classes of each former module."""


class MovedModules:
    """An import hook that provides the former modules in `MOVED`, and empty packages above them."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if any(f"{former}.".startswith(f"{fullname}.") for former in MOVED):
            return ModuleSpec(fullname, cast("Loader", self), is_package=fullname not in MOVED)
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        for current in map(import_module, MOVED.get(module.__name__, ())):
            vars(module).update({name: value for name, value in vars(current).items() if isinstance(value, type)})
