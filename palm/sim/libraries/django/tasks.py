"""Django's tasks, and their backport django-tasks. PALM's backend for them is `palm.django`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.sim.libraries.wrappers import calling_after

MODULES = ("django.tasks.base", "django_tasks.base")
PRIVATE_NAMES = {"django_tasks.base:Task.__post_init__": "every task passes through it, even a copy from `using`"}


def replace_functions(function_for: Callable[[Any], Any], base: Any) -> None:
    """Replace the `func` of each new task. Tests call that too, and not only `call` and `enqueue`."""

    def replace(result: None, task: Any) -> None:
        object.__setattr__(task, "func", function_for(task))

    base.Task.__post_init__ = calling_after(replace, base.Task.__post_init__)
