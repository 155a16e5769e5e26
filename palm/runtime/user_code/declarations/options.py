"""The `@palm.function(...)` decorator and its options.

The decorator only validates the options and attaches them to the function. The server reads the options when it starts,
and applies them each time that it calls the function.
"""

from __future__ import annotations

import inspect
import re
from dataclasses import dataclass, field, fields, replace
from functools import wraps
from typing import Any, Callable, Collection, Mapping, TypeVar, cast, overload

from palm.core.text.names import check_name
from palm.errors import MAX_RETRY_DELAY_S, BadRequest
from palm.runtime.user_code.declarations.class_members import copy_if_member

_ATTRIBUTE = "_palm_options"
MAX_RETRIES = 100
DEFAULT_MAX_BACKOFF_NS = 60_000_000_000
MAX_CONCURRENCY = 4_096
MAX_BATCH = 4_096
MAX_LIMIT = 10_000
"""The highest `limit` of a function or a key. The journal counts the running tasks for each one that starts."""

MAX_PREFETCH_S = 1
"""A task must start within its worker's lease, of which a second is left just before a heartbeat."""

CODECS = ("bytes", "text", "json", "pickle")

_RATE = re.compile(r"\s*([0-9]{1,9}(?:\.[0-9]{1,20})?)\s*/\s*([a-z]+)\s*")
_SECONDS_IN = {"s": 1, "sec": 1, "second": 1, "m": 60, "min": 60, "minute": 60, "h": 3_600, "hour": 3_600}

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The validated options of one function. See `function` for their meaning."""

    retries: int = 0
    backoff_ns: int = 100_000_000
    given_max_backoff_ns: int | None = None
    retry_on: tuple[type[BaseException], ...] = (Exception,)
    timeout_ns: int | None = None
    at_most_once: bool = False
    """Always True for a function with `live`."""
    live: bool = False
    drain: bool = True
    concurrency: int | None = None
    """The maximum number of concurrent calls. If this is None, `def` functions run one at a time and `async def`
    functions have no limit.
    """
    batch: int | None = None
    bisect: bool = False
    codec: str = ""
    """The codec's name, or empty to use the function's type hints."""
    process: bool = False
    """Whether the function runs in a child process of the instance."""
    shares_process: bool = False
    """Whether concurrent calls run in a single child process. Only PALM's own adapters set this option."""
    runs_to_completion: bool = False
    """Whether a call in a child process continues after it is cancelled. With `shares_process`, the shared process runs
    nothing else, so PALM never has to kill it.
    """
    name_of: Callable[[bytes], str] | None = None
    """For a `process` function that stands for many others, such as a Django project's tasks, returns the name of a
    message's task. That task's options replace the function's own, except for `concurrency`. See `NamedChildren`.
    """
    label: str = ""
    """The dotted name of the task that these options belong to, under a function with `name_of`. Statistics and the
    message of a timeout use it instead of the function's name.
    """
    callers: tuple[str, ...] | None = None
    """The names of the servers and clients that may call the function in a secure cluster, or None to allow every
    member of the cluster.
    """
    rate: float = 0.0
    """The maximum number of calls per second across all instances, or 0 for no limit."""
    limit: int = 0
    """How many tasks may run the function at once in the namespace, or 0 for no limit."""
    key_rate: float = 0.0
    """How many tasks of one key may start the function per second, or 0 for no limit."""
    cancellable: bool | None = None
    finish: Callable[[Any, Any], Any] | None = None
    cold_start_ns: int = 0
    prefetch_ns: int = 0
    rpc: bool = False
    """Whether the payload is a JSON object of named arguments."""
    keywords: tuple[tuple[str, Any], ...] = field(default=(), compare=False)
    """The keyword arguments that the function's decorators were given, for merging with those of a further one."""

    @property
    def max_backoff_ns(self) -> int:
        return self.given_max_backoff_ns or max(DEFAULT_MAX_BACKOFF_NS, self.backoff_ns)

    @property
    def retries_timeouts(self) -> bool:
        """Whether a call that times out is retried. Timeouts are retried only if `retry_on` lists TimeoutError itself;
        listing a base class such as Exception is not enough.
        """
        return self.retries > 0 and TimeoutError in self.retry_on

    @property
    def task_limit(self) -> str:
        """The name of an option for which tasks are counted as they are claimed, or "" if the function has none."""
        if self.limit:
            return "limit"
        return "key_rate" if self.key_rate else ""

    @property
    def has_own_threads(self) -> bool:
        """Whether a `def` function that runs in the instance's process keeps off the main thread."""
        return self.concurrency is not None and (self.concurrency > 1 or self.live)

    @property
    def is_plain(self) -> bool:
        """Whether the fast paths can run the function, because it sets no option outside `_PLAIN_OPTIONS`."""
        for option in fields(self):
            if option.name not in _PLAIN_OPTIONS and getattr(self, option.name) != option.default:
                return False
        return True


_PLAIN_OPTIONS = frozenset(
    {
        # These apply before a message runs, or to its payload and result.
        "at_most_once",
        "callers",
        "cancellable",
        "codec",
        "cold_start_ns",
        "finish",
        "key_rate",
        "limit",
        "prefetch_ns",
        "rate",
        "rpc",
        # These have no effect without `retries`.
        "backoff_ns",
        "given_max_backoff_ns",
        "retry_on",
        # These have no effect without `process`.
        "name_of",
        "runs_to_completion",
        "shares_process",
        # These appear only in statistics and messages.
        "label",
        # This only records how the others were set.
        "keywords",
    }
)
"""The options that the fast paths permit. A new option turns those paths off until it is listed here."""

DEFAULT_OPTIONS = Options()


def _stackable(declare: F) -> F:
    """Make `function` merge its options with those of inner decorators.

    Only a wrapper can tell an omitted option from one that is explicitly set to its default.
    """

    @wraps(declare)
    def stack(given: Callable[..., Any] | None = None, /, **keywords: Any) -> Any:
        declare(**keywords)  # raises TypeError for an unknown option

        def decorate(decorated: Callable[..., Any]) -> Callable[..., Any]:
            decorated = copy_if_member(decorated)
            merge_options(decorated, options_of(decorated), keywords)
            return decorated

        return decorate if given is None else decorate(given)

    return cast(F, stack)


@overload
def function(given: F, /) -> F: ...


@overload
def function(
    *,
    retries: int = 0,
    backoff: float = 0.1,
    max_backoff: float | None = None,
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = Exception,
    timeout: float | None = None,
    at_most_once: bool = False,
    concurrency: int | None = None,
    batch: int | None = None,
    bisect: bool = False,
    codec: str = "",
    process: bool = False,
    callers: Collection[str] | None = None,
    rate: str | None = None,
    limit: int | None = None,
    key_rate: str | None = None,
    cancellable: bool | None = None,
    cold_start: float | None = None,
    finish: Callable[[Any, Any], Any] | None = None,
    live: bool = False,
    drain: bool = True,
    prefetch: float | None = None,
) -> Callable[[F], F]: ...


@_stackable
def function(
    given: F | None = None,
    /,
    *,
    retries: int = 0,
    backoff: float = 0.1,
    max_backoff: float | None = None,
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = Exception,
    timeout: float | None = None,
    at_most_once: bool = False,
    concurrency: int | None = None,
    batch: int | None = None,
    bisect: bool = False,
    codec: str = "",
    process: bool = False,
    callers: Collection[str] | None = None,
    rate: str | None = None,
    limit: int | None = None,
    key_rate: str | None = None,
    cancellable: bool | None = None,
    cold_start: float | None = None,
    finish: Callable[[Any, Any], Any] | None = None,
    live: bool = False,
    drain: bool = True,
    prefetch: float | None = None,
) -> F | Callable[[F], F]:
    """Set the options of a server function. Without options, the decorator has no effect.

    Stacked `palm.function` and `palm.rpc` decorators merge their options.

    Args:
        given: The method, when the decorator is used without parentheses.
        retries: How many times to run the function again after it raises, within the message's deadline. If all
            tries fail, the caller gets the last error.
        backoff: Seconds before the first retry. The delay doubles for each further retry, and is shortened by
            up to a quarter at random.
        max_backoff: The longest delay in seconds. By default it is 60 or `backoff`, whichever is larger.
        retry_on: The exception type, or tuple of types, to retry. Timeouts are retried only if `TimeoutError` itself
            is listed.
        timeout: Seconds that one try may take. When the timeout expires, an `async def` function is cancelled and a
            child process is killed. A `def` function cannot be interrupted, so its message fails and its late result is
            discarded. If it is still running after as long again (at least 5 and at most 60 seconds), its instance is
            reported as hung.
        at_most_once: Never rerun a message that may already have run. A message that may already have run fails with
            `FateUnknown` instead. This option affects every job that has the function on its route.
        concurrency: How many messages one instance processes at once. By default, `def` functions run one at a
            time, and coroutines run any number of calls and up to 100 tasks. With a concurrency above 1, a `def`
            function runs in threads and must be thread-safe.
        batch: Call the function with a list of up to this many payloads. The function returns a list with one item per
            payload: a result, None, a list of results, or an exception. Raising an exception fails the whole batch.
        bisect: If a batch raises, run it again in halves, until each error belongs to one message. This uses no
            `retries`. A message can then run several times, so the function must have no side effects.
        codec: The encoding of payloads and results: `"bytes"`, `"text"`, `"json"` or `"pickle"`. By default, the
            encoding is chosen from the function's type hints. Unpickling can run arbitrary code, so use `"pickle"`
            only if you trust every sender.
        process: Run this `def` function in child processes, for code that holds the GIL or can crash. Each child
            process has its own server object, and `concurrency` sets the number of child processes.
        callers: The servers and clients that may call the function in a secure cluster. The function's own server and
            the cluster's operators may always call the function. The option needs `palm secure on`, and where etcd
            requires a login, the server does not start without it.
        rate: The limit on calls across all instances, such as `"50/s"`, `"600/min"` or `"1000/h"`. Each instance
            gets an equal share of the limit, and spaces its calls evenly.
        limit: How many background tasks may run the function at once, across all instances and routes, up to 10,000.
            The others wait in the journal. Calls and jobs do not count.
        key_rate: The rate at which the background tasks of each `key` start the function, retries included, such as
            `"2/s"`. The `key_rate` of `enqueue` overrides it. Calls, jobs and tasks without a key are not affected.
        cancellable: What happens to nested calls when the caller leaves. By default they see `self.message.cancelled`,
            and have until 30 s after the caller's timeout to finish. With True, they are cancelled, and the function
            is interrupted while it waits for one. With False, they are not told, and have only their own timeouts.
        cold_start: The seconds that a cache miss costs, such as loading a model. A call with an `affinity` key then
            waits in proportion for its instance, instead of about 100 ms, before it goes to an idle one.
        finish: For a function of a `MapReduceServer`, a plain function that takes a key and its final value, and
            returns the result that replaces their pair, or None to drop the key. A generator gives several results. It
            runs on the workers for every key. Results are encoded by the return hint, or else by their own type,
            whatever `codec` is.
        live: Make a generator wait for its reader, and keep no results, so that it may yield any number of them. It can
            only be read with `stream`. It never runs again: if its instance stops, the reader gets `FateUnknown`.
        drain: With False, a graceful stop ends a live stream at once, after its results so far.
        prefetch: The seconds of background tasks, up to 1, that a worker may claim before it has slots for them. This
            keeps it busy if the journal is far away. Calls and jobs are not affected. A crash counts against every
            claimed task: see docs/tasks.md#prefetching-tasks.

    Returns:
        The method itself, with the options attached. In a class's body, a method of another class is copied, so that a
        subclass can add options without changing its base class.

    Raises:
        palm.errors.BadRequest: An option is invalid, or conflicts with another.

    Example:
        @palm.function(retries=3, retry_on=ConnectionError, timeout=2)
        def fetch(self, url: str) -> bytes: ...

    A function with `at_most_once` cannot have `retries`, `bisect` or `prefetch`, a generator cannot have `batch`, and
    an `async def` function cannot have `process`. `retries` is limited to 100. With `codec="pickle"`, callers send
    `pickle.dumps(value)` and receive pickled results. The hints of a function with `batch` are lists, and it may return
    a numpy array with one row per message.

    See docs/functions.md for the details.
    """

    def decorate(decorated: F) -> F:
        name = getattr(decorated, "__name__", repr(decorated))
        _check_integer(name, "retries", retries, 0, MAX_RETRIES)
        _check_live(name, live, retries, batch, process)
        _check_drain(name, drain, live)
        _check_prefetch(name, prefetch, at_most_once, live)
        if limit is not None:
            _check_integer(name, "limit", limit, 1, MAX_LIMIT)
        if limit is not None or key_rate is not None:
            _check_task_limit(name, "key_rate" if limit is None else "limit", prefetch, live)
        if concurrency is not None:
            _check_integer(name, "concurrency", concurrency, 1, MAX_CONCURRENCY)
        if batch is not None:
            _check_integer(name, "batch", batch, 1, MAX_BATCH)
            if inspect.isgeneratorfunction(decorated) or inspect.isasyncgenfunction(decorated):
                raise BadRequest(f"function {name!r} has batch={batch} and yields: return a list of lists instead")
        _check_bisect(name, bisect, batch, at_most_once)
        if process and is_async_def(decorated):
            raise BadRequest(
                f"function {name!r} has process=True and is async: child processes are for CPU-bound code, "
                "so use `def` or remove process=True"
            )
        if codec not in ("", *CODECS):
            raise BadRequest(f"function {name!r}: codec is {codec!r}; expected one of {', '.join(map(repr, CODECS))}")
        if at_most_once and retries:
            raise BadRequest(f"function {name!r} has at_most_once and retries={retries}: use only one of them")
        if cancellable is not None and not isinstance(cancellable, bool):
            raise BadRequest(f"function {name!r}: cancellable is {cancellable!r}; expected True, False or None")
        kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        if not kinds or not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise BadRequest(f"function {name!r}: retry_on is {retry_on!r}; expected one or more exception types")
        if isinstance(callers, str):
            raise BadRequest(f"function {name!r}: callers is {callers!r}; expected a list of names: [{callers!r}]")
        options = Options(
            retries=retries,
            backoff_ns=nanoseconds(name, "backoff", backoff, MAX_RETRY_DELAY_S),
            given_max_backoff_ns=None
            if max_backoff is None
            else nanoseconds(name, "max_backoff", max_backoff, MAX_RETRY_DELAY_S),
            retry_on=kinds,
            timeout_ns=None if timeout is None else nanoseconds(name, "timeout", timeout),
            at_most_once=at_most_once or live,
            live=live,
            drain=drain,
            concurrency=concurrency,
            batch=batch,
            bisect=bisect,
            codec=codec,
            process=process,
            callers=None if callers is None else tuple(check_name("caller", caller) for caller in callers),
            rate=0.0 if rate is None else calls_per_second(name, rate),
            limit=limit or 0,
            key_rate=0.0 if key_rate is None else per_second(f"function {name!r}: key_rate", key_rate),
            cancellable=cancellable,
            cold_start_ns=0 if cold_start is None else nanoseconds(name, "cold_start", cold_start),
            prefetch_ns=0 if prefetch is None else nanoseconds(name, "prefetch", prefetch, MAX_PREFETCH_S),
            finish=finish,
        )
        if options.max_backoff_ns < options.backoff_ns:
            raise BadRequest(f"function {name!r}: max_backoff is {max_backoff}, which is less than backoff={backoff}")
        set_options(decorated, options)
        return decorated

    return decorate if given is None else decorate(given)


def merge_options(method: Callable[..., Any], inner: Options, outer: Mapping[str, Any]) -> None:
    """Give `method` the options of an inner decorator together with the keyword arguments of an outer one.

    Raises BadRequest if the merged options are invalid, or would lose `at_most_once`.
    """
    keywords = {**dict(inner.keywords), **outer}
    if "callers" in keywords and keywords["callers"] is None:  # an outer decorator must not lift the restriction
        keywords["callers"] = inner.callers
    if inner.at_most_once and not (keywords.get("at_most_once") or keywords.get("live")):
        option = "at_most_once" if dict(inner.keywords).get("at_most_once") else "live"
        raise BadRequest(
            f"function {getattr(method, '__name__', repr(method))!r} has {option}=True, and an outer decorator turns "
            "it off, so messages could run twice: remove the option from one of the decorators"
        )
    inspect.unwrap(function)(method, **keywords)
    options = options_of(method)
    if "callers" in keywords:
        keywords["callers"] = options.callers  # the given collection may be mutable, or impossible to pickle
    set_options(method, replace(options, rpc=inner.rpc, keywords=tuple(keywords.items())))


def is_async_def(function: object) -> bool:
    """Whether the function is a coroutine function or an async generator."""
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def set_options(method: Callable[..., Any], options: Options) -> None:
    setattr(method.__func__ if isinstance(method, staticmethod | classmethod) else method, _ATTRIBUTE, options)


def mark_rpc(method: Callable[..., Any]) -> None:
    set_options(method, replace(options_of(method), rpc=True))


def options_of(method: Callable[..., Any]) -> Options:
    options = getattr(
        method.__func__ if isinstance(method, (staticmethod, classmethod)) else method, _ATTRIBUTE, DEFAULT_OPTIONS
    )
    return options if isinstance(options, Options) else DEFAULT_OPTIONS


def _check_integer(name: str, option: str, value: object, minimum: int, maximum: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not minimum <= value <= maximum:
        raise BadRequest(
            f"function {name!r}: {option} is {value!r}; expected a whole number from {minimum} to {maximum}"
        )


def _check_bisect(name: str, bisect: object, batch: int | None, at_most_once: bool) -> None:
    if not isinstance(bisect, bool):
        raise BadRequest(f"function {name!r}: bisect is {bisect!r}; expected True or False")
    if bisect and batch is None:
        raise BadRequest(f"function {name!r} has bisect=True but no batch to split: add batch=N, or remove bisect")
    if bisect and at_most_once:
        raise BadRequest(
            f"function {name!r} has at_most_once and bisect=True, which runs messages again: use only one of them"
        )


def _check_live(name: str, live: object, retries: int, batch: int | None, process: bool) -> None:
    if not isinstance(live, bool):
        raise BadRequest(f"function {name!r}: live is {live!r}; expected True or False")
    if not live:
        return
    subject = f"function {name!r} has live=True and"
    if retries:
        raise BadRequest(f"{subject} retries={retries}, but never runs again: remove retries, and let the reader retry")
    if batch is not None:
        raise BadRequest(f"{subject} batch={batch}, but each stream needs its own generator: remove batch")
    if process:
        raise BadRequest(
            f"{subject} process=True, but a child process cannot wait for the reader: remove process=True, and call "
            "another function that has it for the CPU-bound work"
        )


def _check_drain(name: str, drain: object, live: bool) -> None:
    if not isinstance(drain, bool):
        raise BadRequest(f"function {name!r}: drain is {drain!r}; expected True or False")
    if not drain and not live:
        raise BadRequest(
            f"function {name!r} has drain=False, which ends only live streams: add live=True, or remove drain"
        )


def _check_prefetch(name: str, prefetch: object, at_most_once: bool, live: bool) -> None:
    if prefetch is None:
        return
    if at_most_once:
        raise BadRequest(
            f"function {name!r} has at_most_once and prefetch={prefetch!r}, so a crash would fail tasks that have not "
            "started: use only one of them"
        )
    if live:
        raise BadRequest(f"function {name!r} has live=True and prefetch, but cannot run as a task: remove prefetch")


def _check_task_limit(name: str, option: str, prefetch: object, live: bool) -> None:
    if prefetch is not None:
        raise BadRequest(
            f"function {name!r} has {option} and prefetch={prefetch!r}, but a task would count before it has started: "
            "use only one of them"
        )
    if live:
        raise BadRequest(f"function {name!r} has live=True and {option}, but cannot run as a task: remove {option}")


def calls_per_second(name: str, rate: object) -> float:
    return per_second(f"function {name!r}: rate", rate)


def per_second(option: str, rate: object) -> float:
    """Convert a rate such as `"600/min"`. Raises BadRequest, whose message begins with `option`."""
    match = _RATE.fullmatch(rate) if isinstance(rate, str) else None
    if match is None or match[2] not in _SECONDS_IN or not float(match[1]):
        raise BadRequest(
            f'{option} is {rate!r:.80}; it must be a number above 0 and a unit, as in "50/s", "600/min" or "1000/h"'
        )
    return float(match[1]) / _SECONDS_IN[match[2]]


def nanoseconds(name: str, option: str, value: object, max_s: float = 86_400) -> int:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= max_s:
        limit = "a day" if max_s == 86_400 else f"{max_s:.0f}"
        raise BadRequest(
            f"function {name!r}: {option} is {value!r}; expected a number of seconds above 0, up to {limit}"
        )
    return round(value * 1e9)
