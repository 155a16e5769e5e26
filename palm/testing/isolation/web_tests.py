"""Finds out whether a test calls `serve_web`, and with which arguments, by reading its code.

`explore` decides which globals are shared before the test first runs, and the rules differ for such a test.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from types import CodeType, FunctionType
from typing import Any

from palm.sim.user_code.user_files import is_users_class
from palm.testing.isolation.module_source import statements_in
from palm.testing.isolation.reachable_code import names_in, reachable_code

_METHOD = "serve_web"
_APPLICATION_PARAMETERS = ("app", "application", "asgi_app", "wsgi_app")
_IMPLICIT_METHODS = ("__", "setup", "asyncsetup")
"""The prefixes of the methods that can run before a test although no code names them, in lower case."""
_UNCERTAIN_NAMES = frozenset({"getfixturevalue", "inject", "restart", "scale"})
"""With these functions, a test may start processes that its calls of `serve_web` do not show."""


def calls_serve_web(test_code: Iterable[object]) -> bool:
    """Return whether these functions and classes, or any of the user's that they name, mention `serve_web`."""
    return any(map(_mentions_serve_web, reachable_code(test_code)))


def serves_one_plain_process(test_code: Sequence[object], machines: Sequence[type] = ()) -> bool:
    """Return whether this code calls `serve_web`, and never with `realistic` or a literal `instances` above 1.

    The other tests in a test's class count too, unless the test itself certainly serves one process. All methods
    of state `machines` count.
    """
    calls = _calls_among(_nodes_of_callers(reachable_code([*test_code, *machines])))
    if all(_is_plain(keyword) for call in calls for keyword in call.keywords):
        return bool(calls)
    return not machines and _certainly_serves_one_process(_code_without_siblings(test_code))


def _code_without_siblings(test_code: Sequence[object]) -> list[CodeType]:
    """Return the code that a test reaches, with only those methods of its class that some of this code names."""
    classes = [base for kind in test_code if isinstance(kind, type) for base in kind.__mro__ if is_users_class(base)]
    members = [item for kind in classes for item in vars(kind).items()]
    used = {name for name, _ in members if name.lower().startswith(_IMPLICIT_METHODS)}
    while True:
        helpers = [_without_property(member) for name, member in members if name in used]
        reached = list(reachable_code([*test_code, *helpers], skipped=classes))
        named = {name for code in reached for name in names_in(code).used}
        if named <= used:
            return reached
        used |= named


def _without_property(member: Any) -> object:
    if type(member) is cached_property:
        return member.func
    return member.fget if type(member) is property else member


def _certainly_serves_one_process(reached: list[CodeType]) -> bool:
    if any(_UNCERTAIN_NAMES & names_in(code).used for code in reached):
        return False
    test_files = {code.co_filename for code in [*reached[:1], *filter(_mentions_serve_web, reached)]}
    if any(_may_call_unseen_helper(code) for code in reached if code.co_filename in test_files):
        return False
    nodes = _nodes_of_callers(reached)
    calls = _calls_among(nodes)
    if sum(map(_is_serve_web, nodes)) > len(calls):  # as in `partial(sim.serve_web, instances=2)`
        return False
    options = [keyword for call in calls for keyword in call.keywords if keyword.arg != "app"]
    if not all(isinstance(option.value, ast.Constant) and _is_plain(option) for option in options):
        return False
    # A simulation accepts each name once, so it does not matter how often these calls run.
    return len(set(map(_served_name, calls))) == 1


def _may_call_unseen_helper(code: CodeType) -> bool:
    """Whether a function may pass `sim` to a helper that it looks up or imports only when it runs."""
    if "getattr" in names_in(code).used:
        return True
    nodes = list(_nodes_of(code))
    arguments = [argument for node in nodes if isinstance(node, ast.Call) for argument in node.args]
    arguments += [node.value for node in nodes if isinstance(node, ast.keyword)]
    has_import = any(isinstance(node, ast.Import | ast.ImportFrom) for node in nodes)
    return has_import and "sim" in map(_head_of, arguments)


def _served_name(call: ast.Call) -> object:
    return next((ast.literal_eval(keyword.value) for keyword in call.keywords if keyword.arg == "name"), "web")


def _is_plain(keyword: ast.keyword) -> bool:
    if keyword.arg == "instances":
        # A variable may be 1, and then the test must stay as it was. If it is not, the summary names what is shared.
        return not isinstance(keyword.value, ast.Constant) or keyword.value.value == 1
    return keyword.arg != "realistic" or ast.unparse(keyword.value) == "False"


def _mentions_serve_web(code: CodeType) -> bool:
    return _METHOD in names_in(code).used


def _is_serve_web(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == _METHOD


def _calls_among(nodes: Iterable[ast.AST]) -> list[ast.Call]:
    return [node for node in nodes if isinstance(node, ast.Call) and _is_serve_web(node.func)]


def _nodes_of_callers(functions: Iterable[CodeType]) -> list[ast.AST]:
    """Return the syntax nodes of the functions that mention `serve_web`."""
    return [node for code in filter(_mentions_serve_web, functions) for node in _nodes_of(code)]


def _nodes_of(code: CodeType) -> Iterator[ast.AST]:
    for node in (node for statement in statements_in(code.co_filename) for node in ast.walk(statement)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            first_line = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            if first_line == code.co_firstlineno:
                yield from ast.walk(node)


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
