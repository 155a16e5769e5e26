"""Finds out whether a test calls `serve_web`, and with which arguments, by reading its code.

`explore` decides which globals are shared before the test first runs, and the rules differ for such a test.
"""

from __future__ import annotations

import ast
import dis
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from palm.sim.user_code.user_files import has_users_class, is_user_file, is_users_class
from palm.testing.explorer.module_source import statements_in

_METHOD = "serve_web"
_APPLICATION_PARAMETERS = ("app", "application", "asgi_app", "wsgi_app")


def calls_serve_web(test_code: Iterable[object]) -> bool:
    """Return whether these functions and classes, or any of the user's that they name, mention `serve_web`."""
    return any(_callers_of_serve_web(test_code))


def serves_one_plain_process(test_code: Iterable[object]) -> bool:
    """Return whether this code calls `serve_web`, and never with `realistic` or a literal `instances` above 1."""
    calls = [call for code in _callers_of_serve_web(test_code) for call in _calls_in(code)]
    return bool(calls) and all(_is_plain(keyword) for call in calls for keyword in call.keywords)


def _calls_in(code: CodeType) -> Iterator[ast.Call]:
    """Yield the calls of `serve_web` in the source of a function."""
    for node in (node for statement in statements_in(code.co_filename) for node in ast.walk(statement)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            first_line = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            if first_line == code.co_firstlineno:
                calls = (inner for inner in ast.walk(node) if isinstance(inner, ast.Call))
                yield from (call for call in calls if getattr(call.func, "attr", "") == _METHOD)


def _is_plain(keyword: ast.keyword) -> bool:
    if keyword.arg == "instances":
        # A variable may be 1, and then the test must stay as it was. If it is not, the summary names what is shared.
        return not isinstance(keyword.value, ast.Constant) or keyword.value.value == 1
    return keyword.arg != "realistic" or ast.unparse(keyword.value) == "False"


def _callers_of_serve_web(test_code: Iterable[object]) -> Iterator[CodeType]:
    pending: list[Any] = list(test_code)
    seen: set[int] = set()
    for value in pending:
        if id(value) in seen:
            continue
        seen.add(id(value))
        kind = type(value)  # not `isinstance`, which would make lazy proxies load their targets
        if kind is FunctionType:
            pending += _closure_of(value)
            if is_user_file(value.__code__.co_filename):
                variables, attributes = _names_in(value.__code__)
                if _METHOD in attributes:
                    yield value.__code__
                pending += _named_by(value, variables, attributes)
        elif kind in (MethodType, staticmethod, classmethod):
            pending.append(value.__func__)
        elif issubclass(kind, type):
            pending += [*vars(value).values(), *value.__bases__] if is_users_class(value) else []
        elif has_users_class(value):
            pending.append(kind)


def _closure_of(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it is empty
            yield cell.cell_contents


def _named_by(function: FunctionType, variables: set[str], attributes: set[str]) -> Iterator[object]:
    for name in variables:
        yield (value := function.__globals__.get(name))
        if type(value) is ModuleType:
            yield from map(vars(value).get, attributes)


@lru_cache(maxsize=4096)
def _names_in(code: CodeType) -> tuple[set[str], set[str]]:
    """Return the global variables that a function reads, and all names that it uses."""
    variables = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
    names = set(code.co_names)
    for nested in code.co_consts:
        if isinstance(nested, CodeType):
            variables |= _names_in(nested)[0]
            names |= _names_in(nested)[1]
    return variables, names


def application_names(statements: Iterable[ast.stmt], namespaces: Sequence[Mapping[str, object]]) -> set[str]:
    """Return the names of the applications that this code passes to `serve_web`, and of their fixtures and factories.

    For `serve_web(app)` and a fixture `app` that returns `create_app(config)`, these are `app` and `create_app`. The
    same holds for `serve_web(Middleware(app))`, if one of the `namespaces` shows that `Middleware` wraps applications
    and the code uses `realistic`. Other tests may rely on a fake that the wrapped factory shares.
    """
    nodes = [node for statement in statements for node in ast.walk(statement)]
    sources: list[tuple[str, ast.expr | None]] = []
    """The expressions that give each variable or function its value."""
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(attr=name), args=args, keywords=keywords) if name == _METHOD:
                arguments = [*args[:1], *(keyword.value for keyword in keywords if keyword.arg == "app")]
                sources += [(_METHOD, argument) for argument in arguments]
            case ast.Assign(targets=[target], value=value) | ast.AnnAssign(target=target, value=value):
                sources.append((_head_of(target), value))
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                results = [inner for inner in ast.walk(node) if isinstance(inner, ast.Return | ast.Yield)]
                sources += [(name, result.value) for result in results]
    if not any(isinstance(node, ast.keyword) and node.arg == "realistic" for node in nodes):
        namespaces = ()
    found = [_METHOD]
    for wanted in found:
        expressions = [expression for name, expression in sources if name == wanted]
        heads = {_head_of(layer) for expression in expressions for layer in _layers_of(expression, namespaces)}
        found += sorted(heads.difference(found, [""]))
    return set(found[1:])


def _layers_of(expression: ast.expr | None, namespaces: Sequence[Mapping[str, object]]) -> Iterator[ast.expr | None]:
    """Yield an expression, and the applications that it wraps."""
    yield expression
    if isinstance(expression, ast.Call) and any(_is_wrapper(names.get(_head_of(expression))) for names in namespaces):
        by_name = [keyword.value for keyword in expression.keywords if keyword.arg in _APPLICATION_PARAMETERS]
        for inner in [*expression.args[:1], *by_name]:
            yield from _layers_of(inner, namespaces)


def _is_wrapper(value: Any) -> bool:
    """Whether a class or function takes an application first. A factory's argument may be a shared fake."""
    is_class = issubclass(type(value), type)
    function = value.__init__ if is_class else value
    if type(function) is not FunctionType:
        return False
    parameters = function.__code__.co_varnames[is_class : function.__code__.co_argcount]
    return bool(parameters) and parameters[0] in _APPLICATION_PARAMETERS


def _head_of(expression: ast.expr | None) -> str:
    match expression:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Call(func=inner) | ast.Await(value=inner):
            return _head_of(inner)
    return ""
