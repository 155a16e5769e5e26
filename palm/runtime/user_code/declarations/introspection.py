"""Inspects a server's methods, and caches their signatures, type hints and codecs.

Each method is inspected several times whenever an instance starts, and a simulated test starts many instances of the
same class.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache, reduce
from types import FunctionType, MethodType
from typing import Any, get_type_hints

from palm.payloads.codecs import CodecName, Role, ValueCodec, codec_of
from palm.payloads.lost_types import OnConverted

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

MAX_CACHED_METHODS = 256

MAX_WRAPPED_OBJECTS = 1_000
"""How many callables are searched for a wrapped method. A class attribute may be a large object, such as a model."""


def lazy_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the result of `inspect.signature`, even if a hint names a class that is not defined yet.

    From Python 3.14, such a hint needs no quotes, and reading a signature evaluates it.
    """
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def annotated_names(owner: type) -> Collection[str]:
    """Return the names that a class's body annotates, even if a hint names a class that is not defined yet."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return getattr(owner, "__annotations__", ())  # a built-in class has none


def call_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the result of `lazy_signature`."""
    if type(function) is MethodType and type(function.__func__) is FunctionType:
        return _method_signature(function.__func__)
    return lazy_signature(function)


def resolved_hints(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return the result of `typing.get_type_hints`, including `Annotated` metadata."""
    if type(function) is MethodType and type(function.__func__) is FunctionType:
        return _method_hints(function.__func__)
    return _hints(function)


def _hints(function: Callable[..., Any]) -> Mapping[str, Any]:
    try:
        return get_type_hints(function, include_extras=True)
    except NameError:  # a postponed hint may name a class that is nested in the server's class
        members = getattr(defining_class(function), "__dict__", {})
        classes = {name: member for name, member in members.items() if isinstance(member, type)}
        return get_type_hints(function, localns=classes, include_extras=True)


def defining_class(method: Callable[..., Any]) -> Any:
    """Return the class whose body defines the method, or None if that class was defined inside a function."""
    outermost, *path = getattr(method, "__qualname__", "").split(".")
    found = getattr(inspect.unwrap(method), "__globals__", {}).get(outermost)
    return reduce(lambda outer, inner: getattr(outer, inner, None), path[:-1], found)


def cached_codec(
    hint: Any, name: CodecName | None, role: Role, on_converted: OnConverted | None = None
) -> ValueCodec | None:
    """Return the result of `palm.payloads.codecs.codec_of`."""
    try:
        hash(hint)
    except TypeError:
        return codec_of(hint, name, role, on_converted)
    # Equal hints may list the members of a union in different orders.
    return _codec(hint, repr(hint), name, role, on_converted)


def marked_methods(server: object, attribute: str) -> Mapping[str, Any]:
    """Find the server's methods on which a decorator has set the attribute named by `attribute`, even if
    other decorators hide it.

    Returns a mapping from each such method's name to the attribute's value. Methods of base classes come first.
    """
    return {
        name: getattr(function, attribute)
        for base in reversed(class_of(server).__mro__[:-1])  # without `object`
        for name, function in _functions_in(base)
        if hasattr(function, attribute)
    }


def class_of(server: object) -> type:
    """Return the class of a server object, or `server` itself if it is a class."""
    return server if isinstance(server, type) else type(server)


def functions_behind(owner: type, name: str) -> list[FunctionType]:
    """Return the function that a class attribute is, or the functions that it wraps, outermost first.

    This finds a method under any decorator, including a class or a closure without `functools.wraps`. Other methods of
    the class are left out, because a decorator may refer to them too.
    """
    member = next((vars(base)[name] for base in owner.__mro__ if name in vars(base)), None)
    found = [member] if _can_wrap(member) else []
    seen = {id(member)}
    for wrapper in found:  # grows while it is read
        for value in filter(_can_wrap, _held_by(wrapper)):
            if id(value) not in seen and not _is_other_method(value, owner, name) and len(seen) < MAX_WRAPPED_OBJECTS:
                seen.add(id(value))
                found.append(value)
    return [value for value in found if type(value) is FunctionType]


def clear_caches() -> None:
    """Clear the cached signatures, type hints and codecs of all methods. Call this function whenever a name in a type
    hint may have come to mean a different class, as when the simulator replaces `datetime.date`.
    """
    _method_signature.cache_clear()
    _method_hints.cache_clear()
    _codec.cache_clear()
    _functions_in.cache_clear()


@lru_cache(maxsize=MAX_CACHED_METHODS)
def _functions_in(owner: type) -> list[tuple[str, FunctionType]]:
    """Return each function behind the class's own attributes, with the attribute's name. The outermost comes last."""
    names = [name for name, member in vars(owner).items() if _can_wrap(member)]
    return [(name, function) for name in names for function in reversed(functions_behind(owner, name))]


def _held_by(wrapper: object) -> list[object]:
    """Return the objects that a function or another callable holds, directly or in a container."""
    if type(wrapper) is FunctionType:
        held = [
            *gc.get_referents(*wrapper.__closure__ or ()),
            wrapper.__defaults__,
            wrapper.__kwdefaults__,
            vars(wrapper),
        ]
    else:
        held = gc.get_referents(wrapper)
    return held + gc.get_referents(*(value for value in held if type(value) in (dict, list, tuple)))


def _is_other_method(value: object, owner: type, name: str) -> bool:
    if type(value) is not FunctionType or value.__qualname__.rpartition(".")[0].endswith("<locals>"):
        return False  # a decorator's wrapper can have any name
    return value.__name__ != name and hasattr(owner, value.__name__)


def _can_wrap(value: object) -> bool:
    return (callable(value) or hasattr(type(value), "__get__")) and not issubclass(type(value), type)


@lru_cache(maxsize=MAX_CACHED_METHODS)
def _codec(
    hint: Any, text: str, name: CodecName | None, role: Role, on_converted: OnConverted | None
) -> ValueCodec | None:
    return codec_of(hint, name, role, on_converted)


@lru_cache(maxsize=MAX_CACHED_METHODS)
def _method_signature(function: FunctionType) -> inspect.Signature:
    return lazy_signature(MethodType(function, object()))


_method_hints = lru_cache(maxsize=MAX_CACHED_METHODS)(_hints)
