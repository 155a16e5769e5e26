"""Finds and wraps the classes and methods of libraries."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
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


def calling_first(on_statement: Callable[[Any, Any], None], real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a driver's method, so that `on_statement` first receives the object and the first argument."""

    @wraps(real)
    def method(cursor: Any, /, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        on_statement(cursor, statement_among(args, options))
        return real(cursor, *args, **options)

    @wraps(real)
    async def async_method(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        return await method(*args, **options)

    return async_method if inspect.iscoroutinefunction(real) else method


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
