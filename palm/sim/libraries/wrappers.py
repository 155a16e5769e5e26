"""Finds and wraps the classes and methods of libraries."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import cache, wraps
from typing import Any

Opener = Callable[[], Any]
"""Opens a new connection, session or pool with the settings of an existing one."""
Redirect = Callable[[Mapping[str, Any]], tuple[str, Mapping[str, Any]] | None]
"""Receives libpq's parameters. Returns the connection string and the parameters that replace them, if any do."""
OnPostgres = Callable[[Any, Any, Callable[[str], str], bool], None]
"""Receives a connection, its next statement, an unwatched query function, and whether that begins a transaction."""
SetAttribute = Callable[[Any, str, Any], None]


def holder_of(module: Any, path: str) -> tuple[Any, str]:
    """Split a path such as `Socket.connect` into the class or module, which may be None, and the attribute's name."""
    owner, _, name = path.rpartition(".")
    return getattr(module, owner, None) if owner else module, name


def loaded_class(module: str, name: str) -> type | None:
    kind = getattr(sys.modules.get(module), name, None)
    return kind if isinstance(kind, type) else None  # a test may have mocked it


def resembling(real: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Give a wrapper the metadata of `real`, and make it async if that is. ASGI servers and mocks inspect both."""

    async def async_wrapper(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        return await wrapper(*args, **options)

    return wraps(real)(async_wrapper if inspect.iscoroutinefunction(real) else wrapper)


def calling_first(before: Callable[[Any, Any], None], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method, so that `before` first receives the object and the first argument, such as a statement."""

    def method(self: Any, /, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        before(self, statement_among(args, options))
        return real(self, *args, **options)

    return resembling(real, method)


def calling_after(after: Callable[..., None], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a blocking method, so that `after` receives its result, the object and the positional arguments."""

    @wraps(real)
    def method(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        result = real(*args, **options)
        after(result, *args)
        return result

    return method


def running_inside(around: Callable[..., AbstractContextManager[None]], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function, so that it runs inside the context manager that `around` returns for the same arguments."""

    @wraps(real)
    def call(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        with around(*args, **options):
            return real(*args, **options)

    @wraps(real)
    async def async_call(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        with around(*args, **options):
            return await real(*args, **options)

    return async_call if inspect.iscoroutinefunction(real) else call


def statement_among(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    named = (options[name] for name in ("query", "sql", "statement", "command") if name in options)
    return args[0] if args else next(named, "")


def text_of(statement: Any, connection: Any) -> str:
    """Return the text of a statement, or "" if it is invalid, which the driver will report."""
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if isinstance(statement, str):
        return statement
    try:
        return str(statement.as_string(connection))
    except Exception:  # it is any object that the application has passed
        return ""


@cache
def combined(factory: Any, hooked: type) -> Any:
    """Return a class that puts `hooked` between the user's subclass and the driver's own class."""
    if not isinstance(factory, type) or issubclass(factory, hooked):
        return factory
    return hooked if issubclass(hooked, factory) else type(factory.__name__, (factory, hooked), {})


def describe_failed_hook(module: str, error: Exception) -> str:
    """Name the library, its version and the error."""
    package = module.partition(".")[0]
    version = getattr(sys.modules.get(package), "__dict__", {}).get("__version__")  # Flask's attribute would warn
    if version is None:
        from importlib import metadata  # importing it takes long

        version = next(map(metadata.version, metadata.packages_distributions().get(package, ())), "(unknown version)")
    return f"the hook for {module} could not be installed in {package} {version} ({type(error).__name__}: {error})"
