"""Finds the calls that may write and that no run has made, so that a function which declines every call is no pass.

Every Python function that handles a message is traced, at any depth, except in the drivers and frameworks through which
servers do their I/O. The unit is the call and not the line, because `is_valid(code) and spend(code)` is one line.
"""

from __future__ import annotations

import ast
import dis
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType
from typing import Any

from palm.sim.timeline.model import Step
from palm.sim.user_code.origin import SourceLine, current_message, is_importing
from palm.sim.user_code.user_files import TOOLS, is_library, is_user_file
from palm.testing.checker.writing_calls import Definition, definitions_in, may_write

_FRAMEWORK_NAMES = """aiohttp aiosmtplib aiosqlite anyio asgiref asyncpg boto3 botocore django django_tasks dns
    fakeredis google h11 httpcore httpx jinja2 msgspec numpy opentelemetry pandas peewee psycopg psycopg2 psycopg_pool
    pyarrow pydantic redis requests s3transfer sqlalchemy sqlmodel structlog urllib3"""
FRAMEWORKS = TOOLS | frozenset(_FRAMEWORK_NAMES.split())
"""The libraries that are not traced. Any use of them skips most of their code."""

Executed = dict[CodeType, set[int]]
"""For each function that has been entered, the offsets of the instructions that have run."""


@contextmanager
def tracing(executed: Executed) -> Iterator[None]:
    """Record the code that handles messages during the `with` block."""

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        if not _is_traced(frame.f_globals.get("__file__") or "<none>"):  # reading `f_code` calls the audit hooks
            return None
        code = frame.f_code
        if code not in executed and (current_message() is None or is_importing()):
            return None
        offsets = executed.setdefault(code, set())

        def on_instruction(frame: FrameType, event: str, argument: object) -> Any:
            if event == "opcode":
                offsets.add(frame.f_lasti)
            return on_instruction

        frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_instruction, False, True
        return on_instruction

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if a frame has asked beforehand
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(previous)


def unreached_writes(executed: Executed, *, in_handlers: bool, only_evident: bool) -> list[SourceLine]:
    """Return the calls in the entered functions that may write and have never run, the user's own first.

    Args:
        executed: The code that has run.
        in_handlers: Whether to include the calls in `except` blocks.
        only_evident: Whether to include only the user's own calls, and only those whose names say that they write.
    """
    files = {code.co_filename for code in executed}
    made = {
        (code.co_filename, *end)
        for code, offsets in executed.items()
        for offset, end in _call_instructions(code).items()
        if offset in offsets
    }
    lines = set()
    for code in executed:
        file = code.co_filename
        for call in _calls_in(_definition_of(code), in_handlers) if is_user_file(file) or not only_evident else ():
            is_made = (file, call.end_lineno, call.end_col_offset) in made
            if not is_made and may_write(call, file, files, set(), if_unknown=not only_evident):
                lines.add(SourceLine(file, call.lineno))
    return sorted(lines, key=lambda line: (not is_user_file(line.file), line))


def own_lines(step: Step) -> tuple[SourceLine | None, ...]:
    """Return the place of a step, without the lines of frameworks, which differ between a first use and later ones."""
    return step.source, *(line for line in step.stack if not _is_framework(line.file))


@cache
def _is_framework(file: str) -> bool:
    folder = max((folder for folder in sys.path if file.startswith(f"{folder}/")), key=len, default="")
    package = file[len(folder) + 1 :].partition("/")[0].removesuffix(".py")
    return is_library(file) and package in FRAMEWORKS


@cache
def _is_traced(file: str) -> bool:
    return is_user_file(file) or (is_library(file) and not _is_framework(file))


@cache
def _call_instructions(code: CodeType) -> dict[int, tuple[int | None, int | None]]:
    """Return the line and column at which the call of each calling instruction ends, by offset."""
    ends, start = {}, None
    for instruction in dis.get_instructions(code):
        # An instruction with a large argument is traced at its prefix.
        start = instruction.offset if start is None else start
        if instruction.opname.startswith("CALL") and (place := instruction.positions):
            ends[start] = ends[instruction.offset] = place.end_lineno, place.end_col_offset
        start = start if instruction.opname == "EXTENDED_ARG" else None
    return ends


def _definition_of(code: CodeType) -> Definition | None:
    for definition in definitions_in(code.co_filename).get(code.co_name, ()):
        if min(node.lineno for node in (definition, *definition.decorator_list)) == code.co_firstlineno:
            return definition
    return None


def _calls_in(definition: Definition | None, in_handlers: bool) -> Iterator[ast.Call]:
    pending: list[ast.AST] = list(definition.body) if definition else []
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Call):
            yield node
        if not isinstance(node, ast.Raise | ast.Assert) and (in_handlers or not isinstance(node, ast.ExceptHandler)):
            pending += ast.iter_child_nodes(node)
