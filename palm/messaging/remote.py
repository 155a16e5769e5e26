"""Support for typed calls. This module converts a method of a server class either into a stage of a route, or into a
function that calls the method remotely.

Only the method's signature is used. The client never runs the method or instantiates its class.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from functools import lru_cache
from itertools import pairwise
from types import MethodType
from typing import Any, Protocol, TypeVar, get_args

from palm.core.route import RouteText
from palm.core.text.names import check_name
from palm.errors import BadRequest
from palm.payloads.codecs import BadPayload, describe_hint, without_validators
from palm.payloads.declared import StringForm, convert
from palm.runtime.user_code.declarations.introspection import cached_codec, defining_class, lazy_signature
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.signatures import default_name, signature_of
from palm.runtime.user_code.declarations.type_hints import parameters_of

Value = TypeVar("Value")
_Item = TypeVar("_Item", covariant=True)


class _Function(Protocol):
    """The item type that mypy infers for a list of methods with different signatures."""

    __name__: str


class _ListOf(Protocol[_Item]):
    """A protocol that matches lists but not tuples. Unlike `list`, it is covariant in its item type."""

    def pop(self) -> _Item: ...


_Stage = str | Callable[..., object]
_Lazy = Callable[..., Coroutine[Any, Any, Value] | Iterator[Value] | AsyncIterator[Value]]
_Plain = Callable[..., Value]

LazyRoute = _Lazy[Value] | tuple[*tuple[_Stage, ...], _Lazy[Value]] | _ListOf[_Lazy[Value]]
"""A route that ends in a coroutine or generator method whose results are of type `Value`."""

PlainRoute = _Plain[Value] | tuple[*tuple[_Stage, ...], _Plain[Value]] | _ListOf[_Plain[Value]]
"""A route whose last stage is an ordinary method (not a coroutine or generator) that returns `Value`.

Type checkers can infer `Value` from the last item of a tuple. They cannot single out the last item of a list, so a list
matches only if all of its items are such methods.
"""

AnyRoute = RouteText | Callable[..., object] | tuple[object, ...] | list[object] | _ListOf[_Stage | _Function]
"""The type of a route in which each stage is either a `"server.function"` string or a method of a server class.

The type includes sequences of `object`, because mypy infers the item type `object` for a list that mixes strings and
methods.
"""

_TYPED_HOOKS = {"ScatterGatherServer": ("scatter", "gather"), "MapReduceServer": ("map",)}
"""The hooks whose type hints callers see, by kind of server."""


class RemoteMethod:
    """A description of a server's method, with the information that a client needs to call it."""

    def __init__(self, method: Callable[..., Any]) -> None:
        """Inspect the signature of a server's method. Raises BadRequest unless `method` is a public method with usable
        type hints.
        """
        owner, class_name = _class_of(method)
        self.server, self.name = default_name(class_name), method.__name__
        typed_hooks = _TYPED_HOOKS.get(str(getattr(owner, "kind", "")), ())
        hooks = {name: _without_self(getattr(owner, name)) for name in typed_hooks}
        is_source = getattr(owner, "kind", "") == "SourceServer"
        self.signature = signature_of(_without_self(method), hooks, names_branches=is_source)
        self.returns = self.signature.result._replace(type=without_validators(self.signature.result.type))
        """The type as which results are decoded. The server has already run the validators in the return hint."""
        receiver = self.signature.receiver
        self._python_signature = lazy_signature(receiver)
        self._parameters = parameters_of(receiver, self.name, "argument") if options_of(receiver).rpc else None

    def route(self, server: str | None = None) -> str:
        return f"{self.server if server is None else check_name('server', server)}.{self.name}"

    def payload(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> Any:
        """Return the payload for a call. Raises TypeError if the arguments do not fit the method."""
        try:
            bound_arguments = self._python_signature.bind(*arguments, **keywords).arguments
            if self._parameters is not None:
                return self._parameters.encode(bound_arguments)
            if len(bound_arguments) != 1 or list(bound_arguments) != list(self._python_signature.parameters)[:1]:
                raise TypeError("only the first parameter can be sent, because the method has no @palm.rpc")
            [value] = bound_arguments.values()
            hint, codec = self.signature.payload.type, cached_codec(*self.signature.payload, "argument")
            if codec is None and get_args(hint) and not isinstance(value, bytes):
                raise TypeError(
                    f"the {type(value).__name__} would arrive as bytes, because the hint {describe_hint(hint)} has no "
                    "default encoding: send bytes, or add @palm.rpc to the method"
                )
            return value if codec is None else codec.encode(value)
        except (TypeError, ValueError) as error:
            raise TypeError(f"cannot call {self.route()}: {error}") from error

    def check_payload(self, payload: bytes, form: StringForm) -> None:
        """Raise TypeError if the server would reject this encoded payload because it does not fit the method."""
        codec = self._parameters or cached_codec(*self.signature.payload, "argument")
        if codec is not None and self.signature.payload.codec_name != "pickle":
            try:
                codec.decode(convert(payload, form, self.signature.declared.argument))
            except BadPayload as error:
                raise TypeError(f"the payload does not fit {self.route()}: {error}") from error


_remote_method = lru_cache(maxsize=256)(RemoteMethod)


def remote_function(
    method: Callable[..., Any],
    server: str | None,
    call: Callable[..., Any],
    stream: Callable[..., Any],
    options: Mapping[str, object],
) -> Callable[..., Any]:
    """Return a function that passes its arguments to `call`, or to `stream` if the method is a generator."""
    remote = inspect_method(method)
    route, returns = remote.route(server), remote.returns
    send = stream if remote.signature.streams else call

    def function(*arguments: Any, **keywords: Any) -> Any:
        return send(route, remote.payload(arguments, keywords), returns=returns, **options)

    function.__name__, function.__qualname__, function.__doc__ = remote.name, route, method.__doc__
    return function


def resolve(route: Any, returns: Any) -> tuple[RouteText, Any]:
    """Replace the methods in a route with their names. If the route's last stage is given as a method, the `returns`
    argument defaults to that method's return type.
    """
    if type(route) is str:
        return route, returns
    if isinstance(route, list | tuple):
        for first, second in pairwise(route):
            if callable(first) and callable(second):
                _check_string_forms(inspect_method(first), inspect_method(second))
    last = route[-1] if isinstance(route, list | tuple) and route else route
    if returns is None and callable(last):
        returns = inspect_method(last).returns
    return route_with_names(route), returns


def _check_string_forms(first: RemoteMethod, second: RemoteMethod) -> None:
    """Raise BadRequest if two consecutive stages encode strings differently, one as plain text and the other as JSON.

    Bytes pass between stages unchanged. A stage that expects JSON would therefore read the plain text "12" as a number,
    and a stage that expects plain text would receive a JSON-encoded date with its quotes.
    """
    forms = {first.signature.declared.result, second.signature.declared.argument}
    if len(forms) == 2 and StringForm.TEXT in forms and StringForm.OTHER not in forms:
        returns, takes = describe_hint(first.signature.result.type), describe_hint(second.signature.payload.type)
        raise BadRequest(
            f"{first.route()} returns {returns}, but the next stage {second.route()} takes {takes}, which encodes "
            "strings differently: give both the same type hint"
        )


def route_with_names(route: Any) -> Any:
    """Return the route with `"server.function"` in place of each method."""
    if callable(route):
        return inspect_method(route).route()
    if isinstance(route, Mapping):
        return {name: route_with_names(branch) for name, branch in route.items()}
    return [route_with_names(stage) for stage in route] if isinstance(route, list | tuple) else route


def inspect_method(method: Callable[..., Any]) -> RemoteMethod:
    # Bound methods are not cached, because the cache would keep their objects alive.
    return RemoteMethod(method) if inspect.ismethod(method) else _remote_method(method)


def _class_of(method: Callable[..., Any]) -> tuple[Any, str]:
    """Return the method's class and the name of that class. If the class was defined inside a function, None is
    returned in place of the class.
    """
    *path, name = getattr(method, "__qualname__", "").split(".")
    if not path or path[-1] == "<locals>" or name.startswith("_") or isinstance(method, type):
        raise BadRequest(f"{method!r:.200} is not a public method of a server class, such as Calc.add")
    if inspect.ismethod(method):
        owner = method.__self__ if isinstance(method.__self__, type) else type(method.__self__)
        return owner, owner.__name__
    return defining_class(method), path[-1]


def _without_self(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return `method` without the parameter `self` in its signature. Bound and static methods are unchanged."""
    return MethodType(method, object()) if next(iter(lazy_signature(method).parameters), "") == "self" else method
