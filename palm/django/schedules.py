"""Reads an entry of the option `SCHEDULES`."""

from __future__ import annotations

from typing import Any, Callable, Mapping

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from palm.django.results import Call, task_at
from palm.errors import did_you_mean
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.tasks.declared_schedules import DeclaredSchedule
from palm.tasks.requests import EnqueueOptions, NewTask
from palm.tasks.schedules import check_cron, check_schedule_name

_KEYS: Mapping[str, tuple[Any, str]] = {
    "task": (str, "a dotted path"),
    "cron": (str, "a cron expression"),
    "args": (list | tuple, "a list"),
    "kwargs": (dict, "a dict"),
    "overlap": (bool, "True or False"),
}


def check_entry(alias: str, name: str, entry: Any) -> None:
    """Validate a schedule of the backend `alias` without importing its task. The exception says what is wrong."""
    if not isinstance(entry, Mapping):
        raise ImproperlyConfigured('it must be a dict with the keys "task" and "cron"')
    for key, value in entry.items():
        if key not in _KEYS:
            raise ImproperlyConfigured(f"there is no key {key!r}{did_you_mean(str(key), _KEYS)}")
        if not isinstance(value, _KEYS[key][0]):
            raise ImproperlyConfigured(f"{key} is {value!r:.80}; it must be {_KEYS[key][1]}")
    for key in "task", "cron":
        if key not in entry:
            raise ImproperlyConfigured(f"the key {key!r} is missing")
    check_cron(entry["cron"], _timezone())
    stored_name(alias, name)


def declared_schedule(
    alias: str, name: str, entry: Any, prepare: Callable[[Call], tuple[EnqueueOptions, NewTask]]
) -> DeclaredSchedule:
    """Import the task of a valid entry. Raises an exception if that fails, or the arguments do not fit."""
    call = Call(task_at(entry["task"]).using(backend=alias), list(entry.get("args", ())), entry.get("kwargs", {}))
    try:
        signature = lazy_signature(call.task.func, follow_wrapped=False)
        signature.bind(*[None] * call.task.takes_context, *call.args, **call.kwargs)
    except TypeError as error:
        raise ImproperlyConfigured(f"args and kwargs do not fit {entry['task']}: {error}") from None
    overlap = entry.get("overlap", True)
    return DeclaredSchedule(stored_name(alias, name), entry["cron"], _timezone(), *prepare(call), overlap)


def stored_name(alias: str, name: str) -> str:
    return check_schedule_name(name if alias == "default" else f"{alias}:{name}")


def _timezone() -> str:
    return settings.TIME_ZONE or "UTC"
