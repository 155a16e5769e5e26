"""Decides whether a call that has never run could change shared data.

If a run has shown what the call refers to, that decides: a traced function by its source, and a driver's by a list of
reads. Otherwise the name has to do. In the user's code, such a call may write unless it is known to be harmless.
In a library, it takes a name such as `execute` or `save`.
"""

from __future__ import annotations

import ast
import builtins
import datetime
import decimal
import re
import sys
from collections import defaultdict
from types import CodeType

from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker.reach.source import Definition, callee_of, definitions_in, nodes_in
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
"""The functions of drivers and frameworks that change nothing. Any other is taken to write."""
_ACTIVE_MODULE = re.compile(
    r"_?(dbm|fcntl|ftplib|http|io|mmap|os|pathlib|posix|shelve|shutil|smtplib|socket|sqlite3|tempfile)\b(?!\.path)"
    r"|(asyncio|concurrent|queue|sched|threading)\b|urllib\.request"
)
"""The standard modules whose functions and objects reach shared data, or make other code run."""
_UNTELLING_MODULE = re.compile(
    r"_?(asyncio|concurrent|contextlib|functools|pandas|psutil|queue|sched|sentry_sdk|tenacity|threading|weakref)\b"
)
"""The modules that say nothing about whether a call writes, so that its name decides."""
_PASSIVE_PACKAGE = re.compile(
    r"(django\.(template|urls|utils)|jinja2|loguru|msgspec|numpy|opentelemetry|prometheus_client|pydantic|structlog"
    r"|google\.protobuf|sortedcontainers)\b"
)
_HARMLESS_CALL = re.compile(
    r"""(?isx) [^(]*\(f?['"](\s|\\n)*SELECT\b.* | [^(]*\(select\(.* | ([^(]*\.)?_?log(ger)?\.\w+\(.*
    | [^(]*(mkdir|makedirs)\(.*exist_ok=True\)
    | (io\.|codecs\.|gzip\.)?open\((?!.*,\ (mode=)?('[rbt]*[wax+]|\w*mode(?!=))).*
    | ([^(]*\.)?(_|cast|close|dumps?|exists|fetchall|fetchone|filter|first|gettext\w*|json|loads|model_\w+|now|rollback
    | getvalue|sleep|slugify|unwatch)\(.*"""
)
"""Matches the source of a query, of logging, of opening a file for reading, and of other common calls."""
_ALSO_ON_CONTAINERS = re.compile(r"add|append|clear|discard|extend|insert|pop|remove|replace|update|__(set|del)item__")
_HANDLE = re.compile(
    r"(?i)backend|cache|client|conn|cursor|db|objects|pipe|query|redis|session|stor[ea]|table|^(r|super)$"
)
"""The names of the objects that probably reach shared data."""
_PLAIN_TYPES = builtins, str, bytes, int, list, dict, set, datetime.datetime, decimal.Decimal
_PLAIN_NAMES = {name for kind in _PLAIN_TYPES for name in dir(kind)} - {"open", "next", "exec"}


class Writes:
    """Tells whether a function or a call may write, with what the runs have shown. `seen` ends a recursion."""

    def __init__(self, executed: Executed) -> None:
        self._files = {code.co_filename for code in executed}
        self._targets: dict[ast.AST, list[CodeType | str]] = defaultdict(list)
        for node, target, _ in (referent for visits in executed.values() for referent in visits.referents):
            self._targets[node].append(target)

    def function(self, function: CodeType | Definition, file: str, seen: set[object] | None = None) -> bool:
        if function in (seen := seen or set()):
            return False
        seen.add(function)
        return any(self.call(node, file, seen) for node in nodes_in(function, (ast.Raise, ast.Assert)))

    def call(self, node: ast.AST, file: str, seen: set[object] | None = None) -> bool:
        if (callee := callee_of(node)) is None:
            return False
        *owners, name = (text := re.sub(r"\(.*\)|\[.*\]", "", ast.unparse(callee))).split(".")
        if functions := [target for target in self._targets[node] if isinstance(target, CodeType)]:
            return any(self.function(code, code.co_filename, seen) for code in functions)
        arguments = [ast.unparse(one) for one in (*node.args, *node.keywords)] if isinstance(node, ast.Call) else []
        if _HARMLESS_CALL.fullmatch(f"{text}({', '.join(arguments)})"):
            return False
        if modules := [one for one in map(str, self._targets[node]) if not _UNTELLING_MODULE.match(one)]:
            return not all(map(_is_passive, modules)) and (bool(_WRITE.match(name)) or not _READ.fullmatch(name))
        is_own, is_handle = owners in ([], ["self"], ["cls"]), any(map(_HANDLE.search, owners))
        named = [(one, home) for home in sorted({file, *self._files}) for one in definitions_in(home).get(name, ())]
        is_write = name == "open" or bool(owners and _WRITE.match(name))
        if named and (is_own or not (name in _PLAIN_NAMES or (is_write and (is_handle or is_user_file(file))))):
            return any(self.function(definition, home, seen) for definition, home in named)
        is_plain = name in _PLAIN_NAMES or name[:1].isupper() or any(map(_is_passive, owners[:1]))
        is_ambiguous = is_handle and bool(_ALSO_ON_CONTAINERS.fullmatch(name))
        return is_write or (is_user_file(file) and (is_ambiguous or not is_plain))


def _is_passive(module: str) -> bool:
    is_standard = module.partition(".")[0] in sys.stdlib_module_names
    return not _ACTIVE_MODULE.match(module) if is_standard else bool(_PASSIVE_PACKAGE.match(module))
