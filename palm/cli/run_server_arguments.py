"""Checks the arguments that a script gives to `run_server`, and explains what is wrong with them."""

from __future__ import annotations

import ast
import asyncio
import inspect
import os
import sys
import threading
from typing import Any, Callable, Iterator, NamedTuple

from palm.errors import BadRequest
from palm.process.program import Program
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.runtime.user_code.declarations.signatures import default_name
from palm.server.servers import RegisteredServer

_EXAMPLE = "run_server(SomeServer, 'some_server', ['some_function'])"


class ServerSpec(NamedTuple):
    """The validated arguments of a `run_server` call."""

    server: Callable[[], object]
    name: str
    functions: tuple[str, ...]


def validate_server_spec(server: Any, name: Any, functions: Any) -> ServerSpec:
    """Validate the arguments of `run_server`. Raises BadRequest with a suggested fix."""
    _check_calling_context()
    if name is None and isinstance(server, type):
        name = default_name(server.__name__)
    _check_arguments(server, name, functions)
    return ServerSpec(server, name, (functions,) if isinstance(functions, str) else tuple(functions or ()))


def _check_calling_context() -> None:
    """Raise BadRequest if `run_server` is called from a REPL, a thread or a running event loop."""
    if hasattr(sys, "ps1") and sys.argv[1:2] != ["run"]:
        raise BadRequest(
            "run_server blocks until it is stopped, so it needs a script: put the class in a file that ends with "
            "this call (in a notebook, use %%writefile server.py), and start it with `palm run server.py`; "
            "to try the class here, use `palm.testing.simulate`"
        )
    if threading.current_thread() is not threading.main_thread():
        raise BadRequest(
            "run_server was called in a thread, but only the main thread receives stop signals: "
            "call it in the main thread, or start `palm run` as a separate process"
        )
    if asyncio._get_running_loop() is not None:
        raise BadRequest(
            "run_server was called in a running event loop, but it must start its own loop: "
            "call it outside of asyncio.run(...), as the last line of the file"
        )


def _check_arguments(server: object, name: object, functions: object) -> None:
    """Raise BadRequest unless the arguments are a class or factory, a name and a list of names."""
    if not isinstance(name, str) or isinstance(server, str):
        raise BadRequest(f"run_server takes the class, the server's name and its functions' names: {_EXAMPLE}")
    if isinstance(server, RegisteredServer) or not callable(server):
        description = f"an object of class {type(server).__name__}"
        raise BadRequest(
            f"run_server creates the server in each of its processes, but was given {description}: "
            "pass the class or a factory, as in run_server(lambda: SomeServer(1), 'some_server')"
        )
    if inspect.isfunction(server) and _has_required_parameters(server):
        raise BadRequest(
            f"run_server was given the function {server.__name__!r}: make it a method of a RegisteredServer, and name "
            f"that class, as in {_EXAMPLE}"
        )
    if callable(functions) or not all(isinstance(function, str) for function in functions or ()):  # type: ignore[attr-defined]  # a non-iterable raises TypeError
        raise BadRequest(f"run_server takes functions by their names: {_EXAMPLE}")


def _has_required_parameters(function: object) -> bool:
    parameters = lazy_signature(function).parameters.values()  # type: ignore[arg-type]  # it is a function
    return any(
        parameter.default is parameter.empty and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        for parameter in parameters
    )


def unreachable_call_warnings(program: Program, server: object) -> Iterator[str]:
    """Yield a warning for each unreachable `run_server` call in the file. `run_server` never returns, so a call that
    follows another `run_server` call cannot run.
    """
    served = getattr(server, "__name__", "")
    if program.class_name or not os.path.isfile(program.file):
        return
    with open(program.file, "rb") as file:
        tree = ast.parse(file.read())
    for suite in _suites(tree):
        calls = [call for statement in suite for call in _run_server_calls(statement)]
        if calls and calls[0][0] == served:
            for other, name in calls[1:]:
                yield (
                    f"this process serves {served} only, as run_server does not return; {other} needs its own process: "
                    f"palm run {program.file}:{other} --name {name}"
                )


def _suites(tree: ast.AST) -> Iterator[list[ast.stmt]]:
    for node in ast.walk(tree):
        for field in ("body", "orelse", "finalbody"):
            suite = getattr(node, field, None)
            if isinstance(suite, list):
                yield suite


def _run_server_calls(statement: ast.stmt) -> Iterator[tuple[str, str]]:
    match statement:
        case ast.Expr(
            ast.Call(
                func=ast.Name("run_server") | ast.Attribute(attr="run_server"),
                args=[ast.Name(class_name), *rest],
            )
        ):
            match rest:
                case []:
                    yield class_name, default_name(class_name)
                case [ast.Constant(str(name)), *_]:
                    yield class_name, name
