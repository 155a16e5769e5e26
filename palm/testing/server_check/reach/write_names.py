"""The names by which a call is taken to write or not, when there is no source to follow.

These are heuristics. `writes` says in which order they apply.
"""

from __future__ import annotations

import builtins
import datetime
import decimal
import re
import sys

_WRITE = re.compile(
    r"""
    _*a?  # private and async variants, such as `_save` and `asave`
    ( bulk | commit | compare_and | create | delete | enqueue | execute | executemany | post | publish | put | save
    | send | sendmail | unlink | upsert | write | decrement | increment | update_or_create | get_or_create
    # Redis
    | decr | del | hdel | eval | evalsha | expire | getset | getdel
    | [hmp]?(set|incr)(nx|ex|by)? | [lr](push|pop|rem) | [szx](add|rem)
    )
    (_|$)  # `send_mail` is a write, but `sender` is not
    """,
    re.VERBOSE,
)

_READ = re.compile(
    r"""
    _*a?([hm]?get|is|has|fetch|scan|read|list|to|as|from)\w*
    # Redis
    | [hlsxz]?(exists|len|card|keys|vals|count|scan(_iter)?) | [lxz](rev)?range\w* | p?ttl | smembers | sismember
    | z(rev)?rank | zscore | lindex | type | time | ping | info | (un)?watch | multi | pipeline
    # connections and transactions
    | reset | disconnect | close | rollback | cursor | atomic
    # queries
    | all | filter\w* | exclude | first | last | one\w* | values\w* | only | order_by | select\w* | where | query
    | scalars? | using | annotate | aggregate | refresh\w*
    # files and paths
    | [fl]?stat | strerror | fileno | tell | seek | join\w* | walk | r?glob | iterdir | resolve | with_\w+ | urandom
    | fs(path|encode|decode)
    # HTTP
    | json | head
    # constructors
    | [A-Z]\w*
    """,
    re.VERBOSE,
)

_HARMLESS_CALL = re.compile(
    r"""
    # a query, in SQL or with SQLAlchemy
      [^(]*\(f?['"](\s|\\n)*SELECT\b.*
    | [^(]*\(select\(.*
    # logging
    | ([^(]*\.)?_?log(ger)?\.\w+\(.*
    # creating a directory that may exist
    | [^(]*(mkdir|makedirs)\(.*exist_ok=True\)
    # opening a file, unless the mode writes or is a variable
    | (io\.|codecs\.|gzip\.)?open\((?!.*,\ (mode=)?('[rbt]*[wax+]|\w*mode(?!=))).*
    # common functions and methods
    | ([^(]*\.)?
      ( _ | cast | close | dumps? | exists | fetchall | fetchone | filter | first | gettext\w* | getvalue | json | loads
      | model_\w+ | now | rollback | sleep | slugify | unwatch
      )\(.*
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)

_ACTIVE_STANDARD_MODULE = re.compile(
    r"_?(dbm|fcntl|ftplib|http|io|mmap|os|pathlib|posix|shelve|shutil|smtplib|socket|sqlite3|tempfile)\b(?!\.path)"
    r"|(asyncio|concurrent|queue|sched|threading)\b|urllib\.request"
)
_PASSIVE_PACKAGE = re.compile(
    r"(django\.(template|urls|utils)|jinja2|loguru|msgspec|numpy|opentelemetry|prometheus_client|pydantic|structlog"
    r"|google\.protobuf|sortedcontainers)\b"
)
_GENERIC_MODULE = re.compile(
    r"_?(asyncio|concurrent|contextlib|functools|pandas|psutil|queue|sched|sentry_sdk|tenacity|threading|weakref)\b"
)

_CONTAINER_WRITE = re.compile(r"add|append|clear|discard|extend|insert|pop|remove|replace|update|__(set|del)item__")
_HANDLE = re.compile(
    r"(?i)backend|cache|client|conn|cursor|db|objects|pipe|query|redis|session|stor[ea]|table|^(r|super)$"
)

_BUILTIN_NAMESPACES = builtins, str, bytes, int, list, dict, set, datetime.datetime, decimal.Decimal
_BUILTIN_NAMES = set().union(*map(dir, _BUILTIN_NAMESPACES)) - {"open", "next", "exec"}


def is_write(name: str) -> bool:
    """Whether a method's name usually means a write, such as `save` or `hset`."""
    return bool(_WRITE.match(name))


def is_read(name: str) -> bool:
    """Whether a function of a driver or framework is known to change nothing, such as `fetchall` or `lrange`."""
    return bool(_READ.fullmatch(name))


def is_harmless_call(source: str) -> bool:
    """Whether the source of a whole call, with its arguments, shows that it changes no shared data."""
    return bool(_HARMLESS_CALL.fullmatch(source))


def is_builtin(name: str) -> bool:
    """Whether a name is that of a built-in function or method that does no I/O, such as `len` or `append`."""
    return name in _BUILTIN_NAMES


def is_container_write(name: str) -> bool:
    """Whether a method, such as `add`, exists both on Python's containers and on the clients of databases."""
    return bool(_CONTAINER_WRITE.fullmatch(name))


def is_handle(name: str) -> bool:
    """Whether a variable or attribute, such as `db` or `redis_client`, probably reaches shared data."""
    return bool(_HANDLE.search(name))


def is_passive_module(module: str) -> bool:
    """Whether a module neither reaches shared data nor makes other code run, such as `json` or `numpy`.

    Most of the standard library is passive, whereas an unknown package is not.
    """
    if module.partition(".")[0] in sys.stdlib_module_names:
        return not _ACTIVE_STANDARD_MODULE.match(module)
    return bool(_PASSIVE_PACKAGE.match(module))


def is_generic_module(module: str) -> bool:
    """Whether a module, such as `functools` or `asyncio`, says nothing about whether a call of it writes."""
    return bool(_GENERIC_MODULE.match(module))
