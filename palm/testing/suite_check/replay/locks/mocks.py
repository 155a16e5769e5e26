"""Finds the locks that a test has replaced, with a `Mock` or with a fake of its own.

Nothing but its name shows that a mock stands for a lock. Other mocks are left alone, even in a `with` statement.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable, Hashable, Iterable
from contextlib import nullcontext
from functools import partial, wraps
from types import FunctionType, ModuleType
from typing import Any
from unittest import mock
from uuid import UUID

from palm.sim.libraries.mock import MockCall, watch_results
from palm.sim.user_code.origin import current_origin
from palm.sim.user_code.patching.references import related_modules
from palm.testing.isolation.module_source import is_test_module
from palm.testing.suite_check.replay.locks.table import MOCK, LockTable

_LOCK_WORD = re.compile(r"(?:(?<![A-Za-z])(?i:(?:red|file)?lock(?:ed)?|mutex)|Lock|Mutex)(?![a-z])")
_USED_NAME = re.compile(r"\bwith\s+(?:[\w()]+\.)*(\w+)|(\w+)\.acquire\(")
_TAKING, _RELEASING = ("__enter__", "__aenter__", "acquire"), ("__exit__", "__aexit__", "release")


class MockedLocks:
    """Creating this object wraps the fakes, which must happen before the processes get their own globals."""

    def __init__(self, locks: LockTable) -> None:
        self._locks = locks
        self._arguments: dict[Hashable, Hashable] = {}
        """For each request and mock, the arguments of the latest call that returned it, such as a lock's name."""
        watch_results(self._on_mock_call)
        modules = related_modules(())
        self._test_modules = {module.__name__ for module in modules if is_test_module(module)}
        for module in modules:
            if module.__name__ not in self._test_modules:
                self._wrap_fakes(module)

    def _on_mock_call(self, call: MockCall, result: Any) -> Any:
        request = self._locks.current_call()
        *_, owner, method = ["", *call.name.replace("()", "").split(".")]
        self._arguments[request, call.root, f"{call.name}()"] = _key_of(call.args, call.options)
        if method in (*_TAKING, *_RELEASING):
            path = call.root, call.name.rpartition(".")[0]
            key = path, self._arguments.get((request, *path))
            if method in _RELEASING:
                self._locks.release(key)
            elif name := next(filter(_LOCK_WORD.search, (owner, _name_in_source())), ""):
                waits = method != "acquire" or _waits(call.args, call.options)
                return self._locks.take(name, MOCK, [key], waits=waits) and result
            return result
        is_set_if_absent = method == "setnx" or (method == "set" and call.options.get("nx") is True)
        if is_set_if_absent or (owner, method) == ("cache", "add"):
            return self._locks.take(f"{owner}.{method}", MOCK, [_key_of(call.args[:1], {})], waits=False) and result
        if method == "delete":
            self._locks.release(_key_of(call.args[:1], {}))
        return self._on_call(method, call.args, call.options, result) if _LOCK_WORD.search(method) else result

    def _on_call(self, name: str, args: tuple[Any, ...], options: dict[str, Any], result: Any) -> Any:
        """Handle a function such as `stock_lock(item)`, or one of the pair `acquire_lock` and `release_lock`."""
        if "release" in name:
            self._locks.release(_key_of(args[:1], {}))
        elif "acquire" in name and result is True:
            return self._locks.take(name, MOCK, [_key_of(args[:1], {})], waits=False)
        elif _has_lock_methods(type(result)):
            return _WatchedLock(result, name, (name, _key_of(args, options)), self._locks)
        return result

    def _wrap_fakes(self, holder: ModuleType | type) -> None:
        for name, value in list(vars(holder).items()):
            kind = type(value)
            if not _LOCK_WORD.search(name):
                if isinstance(holder, ModuleType) and kind.__module__ in self._test_modules:
                    self._wrap_fakes(kind)  # such as a fake client of Redis, with a method `lock`
            elif kind is FunctionType or (issubclass(kind, type) and _has_lock_methods(value)):
                if self._is_fake(value) and not inspect.iscoroutinefunction(value):
                    setattr(holder, name, self._watching(name, value))
            elif self._is_fake(kind) and _has_lock_methods(kind):
                setattr(holder, name, _WatchedLock(value, name, (name, id(value)), self._locks))

    def _is_fake(self, definition: Any) -> bool:
        return definition is nullcontext or definition.__module__ in self._test_modules

    def _watching(self, name: str, fake: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(fake, assigned=("__name__",), updated=())
        def call(*args: Any, **options: Any) -> Any:
            return self._on_call(name, args, options, fake(*args, **options))

        return call


class _WatchedLock:
    """Forwards to a fake lock, and reports when it is taken and released."""

    def __init__(self, fake: Any, name: str, key: Hashable, locks: LockTable) -> None:
        self._fake = fake
        self._take, self._release = partial(locks.take, name, MOCK, [key]), partial(locks.release, key)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_fake"), name)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._fake(*args, **options)

    def __enter__(self) -> Any:
        self._take()
        return self._fake.__enter__()

    def __exit__(self, *error: object) -> Any:
        self._release()
        return self._fake.__exit__(*error)

    def __aenter__(self) -> Any:
        self._take()
        return self._fake.__aenter__()

    def __aexit__(self, *error: object) -> Any:
        self._release()
        return self._fake.__aexit__(*error)

    def acquire(self, *args: Any, **options: Any) -> Any:
        if self._take(waits=_waits(args, options)):
            return self._fake.acquire(*args, **options)
        return asyncio.sleep(0, result=False) if inspect.iscoroutinefunction(self._fake.acquire) else False

    def release(self, *args: Any, **options: Any) -> Any:
        self._release()
        return self._fake.release(*args, **options)


def _has_lock_methods(kind: type) -> bool:
    return not issubclass(kind, mock.NonCallableMock) and any(hasattr(kind, method) for method in _TAKING)


def _waits(args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    return options.get("blocking", args[0] if args else True) is not False


def _name_in_source() -> str:
    """Return the application's name for the lock that it is taking. A mock that `patch` did not create has none."""
    line = current_origin().source
    used = _USED_NAME.search(line.text) if line is not None else None
    return "" if used is None else used[1] or used[2]


def _key_of(args: Iterable[Any], options: dict[str, Any]) -> Hashable:
    """Return a value that is equal in both processes for equal arguments. `repr` might run a query."""
    return tuple(map(_comparable, (*args, *options.values())))


def _comparable(value: Any) -> Hashable:
    kind = type(value)
    if issubclass(kind, str | bytes | int | UUID):
        return str(value)
    if kind is tuple:
        return _key_of(value, {})
    row_id = inspect.getattr_static(value, "id", None)
    return kind.__name__, row_id if type(row_id) in (int, str, UUID) else None
