"""Checks the fields of an `ApplicationError`, and rebuilds the error for the caller.

Three fields travel with the failure: the status, the details as JSON, and the names of the error's classes. The caller
matches those names against the classes that it has already defined, so a peer cannot make it import or construct
anything.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from typing import Any

from palm.errors import ApplicationError, HandlerFailed

STATUSES = frozenset(status.value for status in HTTPStatus if 400 <= status < 500) - {407, 408, 421}
MAX_DETAILS_BYTES = 16 * 1024
MAX_DETAILS_DEPTH = 200
"""Well below the recursion limit, so that every process on the way can decode and store the details."""


def label_of(error: BaseException) -> str:
    """Return what tests compare of an exception: its class's name, and the status of an application error."""
    name = error.kind if isinstance(error, HandlerFailed) else type(error).__name__
    return f"{name} (status {error.status})" if isinstance(error, ApplicationError) else name


def check_status(status: object) -> None:
    """Raise ValueError unless an application error may have this status."""
    if not isinstance(status, int) or status not in STATUSES:
        raise ValueError(f"status is {status!r:.80}; it must be a 4xx of http.HTTPStatus other than 407, 408 and 421")


def encode_details(details: object) -> str:
    """Return the details as JSON. Raises ValueError if they are not a JSON value, or are past a limit."""
    if details is None:  # the usual case, and `json` would build an encoder for these options
        return "null"
    try:
        text = json.dumps(details, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"details must be a JSON value ({error})") from None
    encoded = text.encode("utf-8", "backslashreplace")  # a lone surrogate becomes its JSON escape
    if len(encoded) > MAX_DETAILS_BYTES:
        raise ValueError(f"details have {len(encoded)} bytes as JSON; the limit is {MAX_DETAILS_BYTES} (16 KiB)")
    if _depth_of(details) > MAX_DETAILS_DEPTH:
        raise ValueError(f"details are nested more than {MAX_DETAILS_DEPTH} levels deep")
    return encoded.decode()


def decode_details(text: str) -> Any:
    """Decode details from another process, where "" means None. Raises ValueError as `encode_details` does."""
    if text in ("", "null"):
        return None
    try:
        details = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"details must be a JSON value ({error})") from None
    encode_details(details)
    return details


def _depth_of(value: object) -> int:
    depth, level = 0, [value]
    while containers := [item for item in level if isinstance(item, dict | list | tuple)]:
        depth += 1
        level = [child for item in containers for child in (item.values() if isinstance(item, dict) else item)]
    return depth


def class_paths(error: ApplicationError) -> str:
    """Return one `module:name` line for each of the error's classes below `ApplicationError`, nearest first."""
    classes = [base for base in type(error).__mro__ if ApplicationError in base.__mro__[1:]]
    return "\n".join(map(path_of, classes))


def received_error(message: str, attributes: Mapping[str, Any]) -> HandlerFailed:
    """Return a `HandlerFailed` that is also an instance of the nearest application error class that is known here.

    `attributes` are those of a `HandlerFailed`, with `status`, `details`, and the `class_paths` as `_classes`.
    """
    error = new_error(attributes["_classes"].splitlines())
    error.args = (message,)
    error.__setstate__(dict(attributes))
    return error


def new_error(paths: list[str]) -> HandlerFailed:
    """Return an empty error of this process's class for the paths. The simulator replaces this function."""
    return new_instance(known_classes(paths, defined_classes() if paths else {}))


def known_classes(paths: list[str], defined: Mapping[str, type]) -> Iterator[type]:
    """Yield the class in `defined` for each of the paths that has one."""
    for path in paths:
        if path in defined:
            yield defined[path]
            continue
        name = path.rpartition(":")[2]
        namesakes = [known for known in defined.values() if known.__name__ == name.rpartition(".")[2]]
        if len(namesakes) > 1:  # such as Article.NotFound and User.NotFound
            namesakes = [known for known in namesakes if known.__qualname__ == name and "." in name]
        if len(namesakes) == 1:
            yield namesakes[0]


def defined_classes() -> dict[str, type]:
    """Return the users' classes by path. Of several definitions, take the one in its module, or else the last."""
    defined: dict[str, type] = {}
    for subclass in subclasses_of(ApplicationError):
        earlier = defined.get(path := path_of(subclass))
        if earlier is None or not _is_in_its_module(earlier):
            defined[path] = subclass
    return defined


def subclasses_of(base: type) -> Iterator[type]:
    subclasses: list[type] = base.__subclasses__()
    for subclass in subclasses:
        if not issubclass(subclass, HandlerFailed):
            yield subclass
            yield from subclasses_of(subclass)


def path_of(error_class: type) -> str:
    return f"{error_class.__module__}:{error_class.__qualname__}"


def _is_in_its_module(error_class: type) -> bool:
    module = sys.modules.get(error_class.__module__)
    return module is not None and vars(module).get(error_class.__qualname__) is error_class


def new_instance(candidates: Iterable[type]) -> HandlerFailed:
    for own_class in candidates:
        with suppress(Exception):  # its metaclass or a built-in base may refuse
            return _allocate(_received_class(own_class))
    return _allocate(_received_class(ApplicationError))


def _allocate(received_class: type) -> HandlerFailed:
    """Create an instance with the `__new__` of the built-in class that decides its layout, such as OSError."""
    built_in: Any = received_class
    while built_in.__module__ != "builtins" or issubclass(built_in, ApplicationError):
        built_in = built_in.__base__
    error: HandlerFailed = built_in.__new__(received_class)
    return error


@lru_cache(maxsize=1024)
def _received_class(own_class: type) -> type:
    # The name is what logs, stored errors and an outer function's `kind` show. The user's class precedes
    # HandlerFailed, because web frameworks choose an exception handler in this order.
    namespace = {"__module__": HandlerFailed.__module__, "_own_class": own_class}
    return type(HandlerFailed.__name__, (_Received, own_class, HandlerFailed), namespace)


class _Received(Exception):
    """Hides the members of the user's class that may depend on its constructor, which has not run."""

    _own_class: type

    # Plain values, so that the instance's attributes win over any properties with these names.
    status = details = kind = text = remote_traceback = place = server = function = instance = attempt = None
    sequence = cause = retry_after = None
    definite = True

    __str__ = BaseException.__str__
    __repr__ = BaseException.__repr__
    __setattr__ = BaseException.__setattr__
    __eq__ = BaseException.__eq__
    __hash__ = BaseException.__hash__
    __setstate__: Any = HandlerFailed.__setstate__

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        """Keep Python's own lookups, such as a traceback's for `__notes__`, away from the user's hook."""
        own_hook = getattr(super(), "__getattr__", None)
        if own_hook is None or name.startswith("_"):
            return object.__getattribute__(self, name)
        return own_hook(name)

    def __init_subclass__(cls) -> None:
        """Skip the user's hook, which may need arguments or register the class."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Make `type(error)(...)` a new answer of the user's class."""
        return cls._own_class(*args, **kwargs)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return received_error, (str(self), vars(self))
