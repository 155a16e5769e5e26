"""Decides whether a call that has never run could change shared data.

If a run has shown what the call's name refers to, that decides: a function by its source, and a method of an I/O
library by a list of reads. Otherwise the name has to do. In the user's code, such a call may write unless it is known
to be harmless. Libraries have many optional features, so there it takes a name such as `execute` or `save`,
or, in a file that does I/O, an object with a name such as `db`.
"""

from __future__ import annotations

import ast
import builtins
import datetime
import decimal
import linecache
import re
import sys
from collections.abc import Iterable
from functools import cache
from types import CodeType

from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker.reach.referents import IO_MODULE, Callee
from palm.testing.checker.reach.source import Definition, as_call, definitions_in, definitions_of, dotted_name, nodes_in
from palm.testing.checker.reach.tracing import Executed

_WRITE = re.compile(
    r"_*a?(bulk|commit|compare_and|create|decr|decrement|del|delete|enqueue|eval|evalsha|execute|executemany|expire"
    r"|[hmp]?(set|incr)(nx|ex|by)?|increment|[lr](push|pop|rem)|post|publish|put|save|send|sendmail|unlink|upsert|write"
    r"|[szx](add|rem)|hdel|get(set|del|_or_create)|update_or_create)(_|$)"
)
_READ = re.compile(
    r"_*a?([hm]?get|is|has|fetch|scan|read|list|to|as|from)\w*|[hlsxz]?(exists|len|card|keys|vals|count|scan(_iter)?)"
    r"|[lxz](rev)?range\w*|p?ttl|smembers|sismember|z(rev)?rank|zscore|lindex|type|time|ping|info|(un)?watch|multi"
    r"|pipeline|reset|disconnect|close|rollback|cursor|atomic|all|filter\w*|exclude|first|last|one\w*|values\w*|only"
    r"|order_by|select\w*|where|query|scalars?|using|annotate|aggregate|refresh\w*|[fl]?stat|strerror|fileno|tell|seek|join\w*"
    r"|walk|r?glob|iterdir|resolve|with_\w+|urandom|fs(path|encode|decode)|json|head|[A-Z]\w*"
)
"""The functions of I/O libraries that change nothing. Any other is taken to write."""
_ALSO_ON_CONTAINERS = re.compile(
    r"add|append|clear|discard|extend|insert|pop|remove|replace|setdefault|update|__setitem__|__delitem__"
)
_HANDLE = re.compile(
    r"(?i)backend|cache|client|conn|cursor|db|objects|pipe|query|redis|session|stor(e|age)|table|^(r|os|shutil)$"
)
"""The names of the objects on which such a method is no container's."""
_PLAIN_TYPES = builtins, str, bytes, int, list, dict, set, datetime.datetime, decimal.Decimal
_HARMLESS = {name for kind in _PLAIN_TYPES for name in dir(kind)} - {"open", "next", "exec"}
_HARMLESS |= {"cast", "close", "exists", "fetchall", "fetchone", "first", "model_dump", "rollback", "sleep", "unwatch"}
_IO_MODULE = re.compile(r"asyncio|concurrent|dbm|http|os|pathlib|shelve|shutil|smtplib|sqlite3|threading|urllib")
_LOGGER = re.compile(r"(?i)_?log(ger)?")


class WritingCalls:
    """Judges calls with what the runs have shown of the functions that they entered."""

    def __init__(self, executed: Executed) -> None:
        self._files = {code.co_filename for code in executed}
        self._callees = {one: visits.callees for code, visits in executed.items() for one in definitions_of(code)}
        self._files_with_io = {
            code.co_filename for code, visits in executed.items() for _, callee in visits.callees if callee.kind == "io"
        }

    def may_write(self, call: ast.Call, code: CodeType) -> bool:
        """Whether a call in the function `code` may write."""
        return any(self._call_writes(call, one, code.co_filename, set()) for one in definitions_of(code))

    def function_may_write(self, code: CodeType) -> bool:
        return self._any_writes(_located([code]), set())

    def _any_writes(self, functions: Iterable[tuple[Definition, str]], seen: set[Definition]) -> bool:
        for definition, file in functions:
            if definition not in seen:
                seen.add(definition)
                calls = filter(None, map(as_call, nodes_in(definition)))
                if any(self._call_writes(call, definition, file, seen) for call in calls):
                    return True
        return False

    def _call_writes(self, call: ast.Call, caller: Definition, file: str, seen: set[Definition]) -> bool:
        *owners, name = re.sub(r"\(.*\)|\[.*\]", "", ast.unparse(call.func)).split(".")
        if _is_query(call) or any(map(_LOGGER.fullmatch, owners[-1:])):
            return False
        if name in ("mkdir", "makedirs") and "exist_ok=True" in map(ast.unparse, call.keywords):
            return False  # no order of such calls fails, and outcomes have no directories
        if name == "open" and owners in ([], ["io"], ["codecs"], ["gzip"]):
            return _opens_for_writing(call)
        if callees := [callee for known, callee in self._callees.get(caller, ()) if known == dotted_name(call.func)]:
            return any(self._callee_writes(callee, name, seen) for callee in callees)
        if len(owners) == 1 and _is_pure_module(owners[0], file):
            return False
        is_own = owners in ([], ["self"], ["cls"], ["super"])
        called = [(one, home) for home in sorted({file, *self._files}) for one in definitions_in(home).get(name, ())]
        uses_data = is_user_file(file) or file in self._files_with_io or _imports_io(file)
        is_local = not uses_data and name in definitions_in(file) and not _HANDLE.search(".".join(owners))
        if (is_own or is_local) and owners != ["super"] and any(map(_is_implemented, called)):
            return self._any_writes(called, seen)
        if owners and _WRITE.match(name):
            return True
        if owners and _is_pure_module(owners[0], file):  # as in `hashlib.md5(data).hexdigest()`
            return False
        if uses_data and _ALSO_ON_CONTAINERS.fullmatch(name) and any(map(_HANDLE.search, owners)):
            return True
        if called and (is_own or name not in _HARMLESS):
            return self._any_writes(called, seen)
        if (name in _HARMLESS and isinstance(call.func, ast.Name | ast.Attribute)) or name[:1].isupper():
            return False
        if is_user_file(file) or not uses_data:
            return uses_data
        if is_own:
            return any(_HANDLE.search(text) or text == "self" for text in (*owners, *map(ast.unparse, call.args)))
        return not _READ.fullmatch(name) and any(map(_HANDLE.search, owners[-1:]))

    def _callee_writes(self, callee: Callee, name: str, seen: set[Definition]) -> bool:
        if callee.kind == "io":
            return bool(_WRITE.match(name)) or not _READ.fullmatch(name)
        return self._any_writes(_located(callee.functions), seen)


def _located(functions: Iterable[CodeType]) -> list[tuple[Definition, str]]:
    return [(definition, code.co_filename) for code in functions for definition in definitions_of(code)]


def _is_implemented(function: tuple[Definition, str]) -> bool:
    """Whether a function is more than a placeholder for the method of a subclass."""
    return any(isinstance(node, ast.Return | ast.Assign) for node in nodes_in(function[0]))


def _is_query(call: ast.Call) -> bool:
    return bool(call.args) and ast.unparse(call.args[0]).lstrip("f'\"\\n ").upper().startswith("SELECT")


def _opens_for_writing(call: ast.Call) -> bool:
    modes = [*call.args[1:2], *(keyword.value for keyword in call.keywords if keyword.arg == "mode")]
    return any(not isinstance(mode, ast.Constant) or not set(str(mode.value)).isdisjoint("wax+") for mode in modes)


@cache
def _imported_by(file: str) -> set[str]:
    """Return the modules that a file imports whole, and `module.` for those from which it imports names."""
    text = "".join(linecache.getlines(file))
    whole = [name.strip() for line in re.findall(r"(?m)^\s*import ([\w., ]+)", text) for name in line.split(",")]
    return {*whole, *(f"{module}." for module in re.findall(r"(?m)^\s*from ([\w.]+) import", text))}


def _imports_io(file: str) -> bool:
    return any(map(IO_MODULE.match, _imported_by(file)))


def _is_pure_module(name: str, file: str) -> bool:
    """Whether a name is that of a standard module without I/O. A variable can have such a name too, as `queue` has."""
    is_imported = name in _imported_by(file)
    return is_imported and name in sys.stdlib_module_names and not _IO_MODULE.fullmatch(name)
