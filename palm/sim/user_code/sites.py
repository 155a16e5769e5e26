"""Finds the part of a web application that is responsible for an operation, so that a report can name it.

The innermost line of the user's code is often the wrong answer. If a view inherits its methods from a library, that
line is in a middleware or decorator which only passes the request on. So the search goes outwards from the operation,
and ends at the first library frame that hands a request to its next handler.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple

from palm.sim.libraries.django import web as django
from palm.sim.user_code.origin import SUSPENSION, SourceLine, suspended_frames
from palm.sim.user_code.user_files import is_library, is_user_file, is_users_class

_DISPATCHERS = ("dispatch", "dispatch_request")
"""The methods in which the class-based views of Django, Starlette and Flask choose the method for a request."""
_SIGNATURES = ({"environ", "start_response"}, {"scope", "receive", "send"})
"""The parameters of a WSGI and of an ASGI application, whatever its framework."""
_FOREIGN_STACKS = ("palm.sim.kernel", django.EXECUTOR_MODULE)
"""The modules that run an operation on the stack of unrelated code: the test's, or that of a waiting middleware."""


class View(NamedTuple):
    """The class of a view, its method that was running, and the user's file that defines the class, if any."""

    name: str
    method: str
    file: str | None


class Site(NamedTuple):
    """The user's lines in the handler of an operation, outermost first, and the class of that handler.

    A handler is a view, or a middleware that performs the operation itself. If it is a library's, there are no lines.
    """

    lines: tuple[SourceLine, ...] = ()
    view: View | None = None

    @property
    def line(self) -> SourceLine | None:
        """The innermost line, or else the line that defines the view's class."""
        if self.lines:
            return self.lines[-1]
        if self.view is None or self.view.file is None:
            return None
        classes = (item for item in _definitions(self.view.file) if item.name.rpartition(".")[2] == self.view.name)
        return next((SourceLine(self.view.file, item.first_line) for item in classes), None)


def current_site() -> Site | None:
    """Return the site of the running code, or None if its stack shows neither a handler nor the user's code."""
    return site_of(_running_frames())


def site_of(frames: Iterable[tuple[FrameType, int]]) -> Site | None:
    """Return the site of the given frames and their line numbers, which are ordered from the innermost."""
    lines: list[SourceLine] = []
    in_libraries: list[FrameType] = []
    for frame, number in frames:
        file = frame.f_globals.get("__file__") or "<none>"  # reading `f_code` would call the audit hooks
        if is_user_file(file):
            if not django.is_query_wrapper(frame):
                lines.insert(0, SourceLine(frame.f_code.co_filename, number))
        elif is_library(file):
            if django.is_handler_frame(frame) or _is_entry_point(frame.f_code):
                if len(lines) == 1 and "get_response(request" in lines[0].text:
                    return Site()  # Django runs the next handler in another thread, so it has no frame here
                return Site(tuple(lines), _view_of(frame, in_libraries, has_lines=bool(lines)))
            in_libraries.append(frame)
    return Site(tuple(lines)) if lines else None


def function_at(line: SourceLine) -> str:
    """Return the dotted name of the innermost function or class that contains a line, such as `EditNote.post`."""
    around = [item.name for item in _definitions(line.file) if item.first_line <= line.line <= item.last_line]
    return max(around, key=len, default="<module>")


def _running_frames() -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of this thread, and then those of the task that awaits it."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") not in _FOREIGN_STACKS:
        yield frame, frame.f_lineno
        frame = frame.f_back
    if (suspension := SUSPENSION.get()) is not None:
        yield from suspended_frames(suspension.coroutine)


@lru_cache(maxsize=4096)
def _is_entry_point(code: CodeType) -> bool:
    parameters = set(code.co_varnames[: code.co_argcount])
    return code.co_name == "call_next" or _is_dispatcher(code) or any(names <= parameters for names in _SIGNATURES)


def _is_dispatcher(code: CodeType) -> bool:
    # Event buses have a method `dispatch` too, but know no request.
    return code.co_name in _DISPATCHERS and "request" in (*code.co_varnames, *code.co_names)


def _view_of(entry: FrameType, inner: list[FrameType], *, has_lines: bool) -> View | None:
    """Return the class that handles the request, given the library frames that `entry` has called."""
    kind = _class_of(entry) if _is_dispatcher(entry.f_code) else None
    if hasattr(kind, "wsgi_app"):  # the Flask application has a dispatcher too
        kind = None
    if kind is None and not has_lines:  # some handlers, such as Django's `ModelAdmin`, have no dispatcher
        owners = [owner for owner in map(_class_of, reversed(inner)) if owner is not _class_of(entry)]
        kind = next((owner for owner in owners if owner is not None and is_users_class(owner)), None)
    if kind is None:
        return None
    method = "" if has_lines else next(frame for frame in (*inner, entry) if _class_of(frame) is kind).f_code.co_name
    return View(kind.__name__, method, sys.modules[kind.__module__].__file__ if is_users_class(kind) else None)


def _class_of(frame: FrameType) -> type | None:
    code = frame.f_code
    return type(frame.f_locals.get("self")) if code.co_argcount and code.co_varnames[0] == "self" else None


class _Definition(NamedTuple):
    name: str
    first_line: int
    last_line: int


def _definitions(file: str) -> list[_Definition]:
    return _definitions_in("".join(linecache.getlines(file)))


@lru_cache(maxsize=64)
def _definitions_in(source: str) -> list[_Definition]:
    found = []
    pending: list[tuple[str, ast.AST]] = []
    with suppress(SyntaxError):  # the file may have been edited since its import
        pending.append(("", ast.parse(source)))
    for prefix, node in pending:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found.append(_Definition(prefix + node.name, node.lineno, node.end_lineno or node.lineno))
            prefix += f"{node.name}."
        pending += [(prefix, child) for child in ast.iter_child_nodes(node)]
    return found
