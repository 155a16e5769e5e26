"""Records the direct and eager calls of servers' functions, Django tasks and Celery tasks."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any

from palm.runtime.user_code.declarations.functions import default_function_names
from palm.runtime.user_code.declarations.options import DEFAULT_OPTIONS, options_of
from palm.runtime.user_code.declarations.signatures import default_name
from palm.runtime.user_code.envelope import CURRENT
from palm.server import unserved
from palm.sim.libraries.django import tasks as django_tasks
from palm.sim.libraries.django.project import is_installed
from palm.sim.libraries.wrappers import running_inside
from palm.sim.user_code.patching.imports import Hook
from palm.sim.user_code.user_files import is_user_file
from palm.testing.suite_check.direct_calls import celery_retries
from palm.testing.suite_check.direct_calls.delivery import RETURNED, Delivery
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Request

TASK_ID = "00000000-0000-4000-8000-000000000001"
"""The id of a Celery task that had none in the test."""

_USE_SIM = "so call it through the fixture `sim`"


class FunctionHooks:
    """The hooks for PALM's servers, Django's tasks and Celery."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._wrappers: dict[Callable[..., Any], Callable[..., Any]] = {}
        self.hooks: dict[str, Hook] = {
            "palm.server.servers": self._patch_servers,
            **dict.fromkeys(django_tasks.MODULES, partial(django_tasks.replace_functions, self._recorded_django_task)),
            "celery.app.task": self._patch_celery,
        }

    def _patch_servers(self, module: Any) -> None:
        """Wrap a method when a unit test looks it up. The class, which the simulator may serve too, stays as it is."""

        def get_attribute(server: Any, name: str) -> Any:
            __tracebackhide__ = True
            value = super(module.RegisteredServer, server).__getattribute__(name)
            is_method = type(value) is MethodType and value.__self__ is server
            if not is_method or not self._recorder.can_record_call or not unserved.is_under_test(server):
                return value
            if not is_user_file(sys._getframe(1).f_code.co_filename):  # PALM may be about to serve the object
                return value
            if not _is_decorated(value) and not _is_served_by_default(value, name):
                return value
            return MethodType(self._recorded_once(value.__func__, partial(_of_method, value.__func__)), server)

        module.RegisteredServer.__getattribute__ = get_attribute

    def _recorded_django_task(self, task: Any) -> Callable[..., Any]:
        return self._recorded_once(task.func, partial(_of_django_task, task))

    def _patch_celery(self, module: Any) -> None:
        real = module.Task.bind.__func__

        def bind(kind: Any, app: Any) -> Any:
            run = inspect.getattr_static(kind, "run")
            if not str(getattr(run, "__module__", "")).startswith("celery."):  # a base class, or a built-in task
                if isinstance(run, staticmethod):
                    kind.run = staticmethod(self._recorded(run.__func__, partial(_of_celery_name, app, kind.name)))
                elif inspect.isfunction(run):
                    kind.run = self._recorded(run, _of_celery_task)
                if kind.__call__ is not module.Task.__call__:  # it may take a lock, or add an argument
                    kind.__call__ = self._recorded(kind.__call__, _of_celery_task)
            return real(kind, app)

        module.Task.bind = classmethod(bind)

    def _recorded_once(self, real: Callable[..., Any], describe: Callable[..., Delivery]) -> Callable[..., Any]:
        """Keep functions equal that were equal without the check."""
        if real not in self._wrappers:
            wrapper = self._recorded(real, describe)
            self._wrappers[real] = self._wrappers[wrapper] = wrapper
        return self._wrappers[real]

    def _recorded(self, real: Callable[..., Any], describe: Callable[..., Delivery]) -> Callable[..., Any]:
        return running_inside(lambda *args, **kwargs: self._recording(real, partial(describe, *args, **kwargs)), real)

    @contextmanager
    def _recording(self, real: Callable[..., Any], describe: Callable[[], Delivery]) -> Iterator[None]:
        delivery = None
        if self._recorder.can_record_call and CURRENT.get() is None:
            with suppress(Exception):  # the test must keep its result, even if it has passed a mock as the task
                delivery = describe()
        if delivery is None or self._recorder.is_inside_call(delivery.name) or self._is_helping(delivery):
            yield
            return
        is_async = inspect.iscoroutinefunction(real)
        app = delivery.asgi if is_async else delivery.wsgi
        request = Request("POST", delivery.name, app, {}, is_async, route=delivery.name, delivery=delivery)
        store_version = unserved.store_version(delivery.server)
        with self._recorder.recording_call(request):
            yield
            request.status = RETURNED
            if unserved.store_version(delivery.server) != store_version:
                request.problem = f"it writes to the store, {_USE_SIM}"
            elif inspect.isgeneratorfunction(real) or inspect.isasyncgenfunction(real):
                request.problem = f"it is a generator, {_USE_SIM}"

    def _is_helping(self, delivery: Delivery) -> bool:
        """Whether an undecorated method runs during another of its server's functions, whose check then covers it."""
        others = (other for other in self._recorder.deliveries() if other.name != delivery.name)
        return delivery.may_be_helper and any(other.server is delivery.server for other in others)


def _is_decorated(method: Callable[..., Any]) -> bool:
    return options_of(method) is not DEFAULT_OPTIONS


def _is_served_by_default(method: MethodType, name: str) -> bool:
    # A wrapper would hide the attributes of an `lru_cache`, and the calls of a mock with `autospec`.
    is_plain = type(method.__func__) is FunctionType and not hasattr(method, "mock_calls")
    kind: type = type(method.__self__)
    return is_plain and name in _default_functions(kind)


@cache
def _default_functions(server_class: type) -> list[str]:
    return default_function_names(server_class)


def _of_method(method: Callable[..., Any], server: Any, /, *args: Any, **kwargs: Any) -> Delivery:
    name = f"{default_name(type(server).__name__)}.{method.__name__}"
    is_redelivered, may_be_helper = not options_of(method).at_most_once, not _is_decorated(method)
    return Delivery(name, MethodType(method, server), args, kwargs, is_redelivered, server, may_be_helper)


def _of_django_task(task: Any, /, *args: Any, **kwargs: Any) -> Delivery:
    # The tests' settings have another backend than production, but the same apps.
    has_palm = is_installed("palm.django")
    return Delivery(task.module_path, task.func, args, kwargs, has_palm and not getattr(task, "at_most_once", False))


def _of_celery_name(app: Any, name: str, /, *args: Any, **kwargs: Any) -> Delivery:
    return _of_celery_task(app.tasks[name], *args, **kwargs)


def _of_celery_task(task: Any, /, *args: Any, **kwargs: Any) -> Delivery:
    options = {"task_id": task.request.id or TASK_ID, "retries": task.request.retries, "headers": task.request.headers}
    return Delivery(task.name, partial(celery_retries.deliver, task, options), args, kwargs, bool(task.acks_late))
