"""The options that a user gives a single function: `@palm.function(...)`.

The decorator only notes the options on the function. `palm.runtime.user_code.function_queue` acts on them.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import Any, Callable, Collection, TypeVar, overload

from palm.core.text.names import check_name
from palm.errors import BadRequest

_NAME = "_palm_options"
MAX_RETRIES = 100
MAX_CONCURRENCY = 4_096
MAX_BATCH = 4_096
CODECS = ("bytes", "text", "json", "pickle")

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    retries: int = 0
    backoff_ns: int = 100_000_000
    retry_on: tuple[type[BaseException], ...] = (Exception,)
    timeout_ns: int | None = None
    at_most_once: bool = False
    concurrency: int | None = None
    """None: plain functions run one at a time, coroutines without a limit."""
    batch: int | None = None
    codec: str = ""
    """"": by the type hints of the function."""
    process: bool = False
    """It runs in a child process of the instance."""
    callers: tuple[str, ...] | None = None
    """Who may call it in a secure cluster; None: every member."""

    @property
    def are_plain(self) -> bool:
        """Whether no option changes how the function is run."""
        return (
            not self.retries
            and self.timeout_ns is None
            and self.concurrency is None
            and self.batch is None
            and not self.process
        )


NONE = Options()


@overload
def function(given: F, /) -> F: ...


@overload
def function(
    *,
    retries: int = 0,
    backoff: float = 0.1,
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = Exception,
    timeout: float | None = None,
    at_most_once: bool = False,
    concurrency: int | None = None,
    batch: int | None = None,
    codec: str = "",
    process: bool = False,
    callers: Collection[str] | None = None,
) -> Callable[[F], F]: ...


def function(
    given: F | None = None,
    /,
    *,
    retries: int = 0,
    backoff: float = 0.1,
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = Exception,
    timeout: float | None = None,
    at_most_once: bool = False,
    concurrency: int | None = None,
    batch: int | None = None,
    codec: str = "",
    process: bool = False,
    callers: Collection[str] | None = None,
) -> F | Callable[[F], F]:
    """Options of a server's function: `@palm.function(retries=3, timeout=2)`. Without options the decorator changes
    nothing.

    `retries`: how often the function runs again at the same instance when it raises one of `retry_on`. The first retry
    comes after `backoff` seconds, and each further one after twice as long, up to a minute, while the message's
    deadline allows. The caller gets the last error, with the number of tries; `self.message.tries` counts them.
    Timeouts are not retried.

    `timeout`: how many seconds one try may take. A coroutine is cancelled then. A plain function cannot be stopped: its
    message fails, its later result is dropped and counted, and the messages behind it wait until it returns.

    `at_most_once`: never run a message again that may have run. If an instance is lost, such a message fails with
    `FateUnknown`. This holds for every job with such a function on its route.

    `concurrency`: how many messages of this function run at the same time in one instance. By default, the plain
    functions of an instance run one at a time, all of them together. A number above 1 says that the function may run in
    that many threads, and beside other functions. Coroutines have no limit by default.

    `batch`: the function takes a list of the payloads that are ready, at most this many, and returns a list with the
    result of each: bytes, None, or a list of several. An exception in the list fails its message; an exception that is
    raised fails all.

    `codec`: "bytes", "text", "json" or "pickle", for payloads and results. By default the type hints decide. Pickle can
    run code of the sender: use it only where all senders are trusted.

    `process`: the function runs in a child process of the instance. Use it for code that keeps the processor or the GIL
    for long, as a slow regular expression or a call into C: heartbeats and other functions go on. `concurrency` is then
    the number of such processes, `timeout` kills one that takes too long, and the death of one affects no other. Each
    has a server object of its own, whose `on_start` runs there, too. Not for `async def`.

    `callers`: who may call the function in a secure cluster: names of servers whose functions do, or of clients. The
    server itself and operators always may. In an open cluster the option has no effect.
    """

    def decorate(wanted: F) -> F:
        name = getattr(wanted, "__name__", repr(wanted))
        whole(name, "retries", retries, 0, MAX_RETRIES)
        if concurrency is not None:
            whole(name, "concurrency", concurrency, 1, MAX_CONCURRENCY)
        if batch is not None:
            whole(name, "batch", batch, 1, MAX_BATCH)
            if inspect.isgeneratorfunction(wanted) or inspect.isasyncgenfunction(wanted):
                raise BadRequest(f"function {name!r} has batch={batch} and yields: return a list of lists instead")
        if process and (inspect.iscoroutinefunction(wanted) or inspect.isasyncgenfunction(wanted)):
            raise BadRequest(
                f"function {name!r} has process=True and is async: a process is for code that keeps the processor, "
                "so write `def`; or leave process out"
            )
        if codec not in ("", *CODECS):
            raise BadRequest(f"function {name!r}: codec is {codec!r}; it takes {', '.join(map(repr, CODECS))}")
        if at_most_once and retries:
            raise BadRequest(f"function {name!r} has at_most_once and retries={retries}: it can have one of them")
        kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        if not kinds or not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise BadRequest(f"function {name!r}: retry_on is {retry_on!r}; an exception type is needed, or a tuple")
        if isinstance(callers, str):
            raise BadRequest(f"function {name!r}: callers is {callers!r}; a list of names is needed: [{callers!r}]")
        options = Options(
            retries=retries,
            backoff_ns=nanoseconds(name, "backoff", backoff),
            retry_on=kinds,
            timeout_ns=None if timeout is None else nanoseconds(name, "timeout", timeout),
            at_most_once=at_most_once,
            concurrency=concurrency,
            batch=batch,
            codec=codec,
            process=process,
            callers=None if callers is None else tuple(check_name("caller", one) for one in callers),
        )
        setattr(wanted, _NAME, options)
        return wanted

    return decorate if given is None else decorate(given)


def options_of(given: Callable[..., Any]) -> Options:
    options = getattr(given, _NAME, NONE)
    return options if isinstance(options, Options) else NONE


def whole(name: str, option: str, value: object, least: int, most: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
        raise BadRequest(f"function {name!r}: {option} is {value!r}; a whole number from {least} to {most} is needed")


def nanoseconds(name: str, option: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= 86_400:
        raise BadRequest(
            f"function {name!r}: {option} is {value!r}; a number of seconds above 0 is needed, at most a day"
        )
    return round(value * 1e9)
