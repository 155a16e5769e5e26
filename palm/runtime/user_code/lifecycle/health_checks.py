"""Defines the `@palm.health_check` decorator, and runs the decorated methods periodically."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar, overload

from palm.errors import BadRequest
from palm.ports.host import Executor, Host, Timer
from palm.runtime.health import InstanceHealth
from palm.runtime.logs.ring import LogRing
from palm.runtime.polling import wait_until
from palm.runtime.user_code.declarations.introspection import lazy_signature, marked_methods
from palm.runtime.user_code.declarations.options import nanoseconds
from palm.runtime.user_code.lifecycle.method_calls import call_method

_ATTRIBUTE = "_palm_health_check"

POLL_INTERVAL_NS = 1_000_000

F = TypeVar("F", bound=Callable[..., Any])


class HealthCheck(NamedTuple):
    name: str
    method: Callable[[], Any]
    interval_ns: int
    timeout_ns: int


@overload
def health_check(method: F, /) -> F: ...


@overload
def health_check(*, interval: float = 2.0, timeout: float = 5.0) -> Callable[[F], F]: ...


def health_check(method: F | None = None, /, *, interval: float = 2.0, timeout: float = 5.0) -> F | Callable[[F], F]:
    """Mark a server method as a health check. While the check fails, the instance gets no messages.

    The method takes no arguments, and may be `def` or `async def`. A check fails by raising an exception, by returning
    False, or by returning a string with the reason. `palm ps`, `palm health --ready` and the dashboard show the reason
    for the failure. A server may have several health checks. Clients cannot call a health check.

    Checks first run when the instance starts, and never in child processes. A `def` check runs on the main thread
    between two messages, so it can share a connection with `def` functions. Those wait for it, so keep it quick and
    give its I/O a timeout. An `async def` check runs on the event loop of the server's coroutines.

    Args:
        method: The method, if the decorator is used without parentheses.
        interval: Seconds between the end of one run of the check and the start of the next.
        timeout: Seconds after which a check that is still running counts as failed. An `async def` check is also
            cancelled at that time.

    Returns:
        The method itself, or a decorator if only options were given.

    Raises:
        palm.errors.BadRequest: `interval` or `timeout` is not a positive number.

    Example:
        class Shop(RegisteredServer):
            @palm.health_check
            def database(self):
                self.connection.execute("SELECT 1")
    """

    def decorate(decorated: F) -> F:
        name = getattr(decorated, "__name__", repr(decorated))
        setattr(decorated, _ATTRIBUTE, (nanoseconds(name, "interval", interval), nanoseconds(name, "timeout", timeout)))
        return decorated

    if method is not None and not callable(method):
        raise BadRequest(f"health_check takes its options by name, as in @palm.health_check(interval={method!r})")
    return decorate if method is None else decorate(method)


def health_check_names(server: object) -> list[str]:
    return list(marked_methods(server, _ATTRIBUTE))


def health_checks_of(server: object) -> tuple[HealthCheck, ...]:
    """Return the server's health checks, including inherited ones. Raises BadRequest if a health check takes arguments.

    A method that overrides a health check is also a health check. The overriding method inherits the interval and
    timeout unless it has its own `@palm.health_check` decorator.
    """
    options = marked_methods(server, _ATTRIBUTE)
    checks = tuple(HealthCheck(name, getattr(server, name), *options[name]) for name in options)
    for check in checks:
        try:
            lazy_signature(check.method).bind()
        except TypeError as error:
            raise BadRequest(
                f"health check {check.name!r} of class {type(server).__name__} must take no arguments ({error}): "
                f"def {check.name}(self)"
            ) from error
    return checks


class HealthChecks:
    """Runs all health checks of an instance, and reports their results to the instance's `InstanceHealth` object.

    Until a check has passed for the first time, the check counts as failing, which makes all the functions listed in
    `functions` unavailable.
    """

    def __init__(
        self,
        host: Host,
        executor: Executor,
        checks: Sequence[HealthCheck],
        health: InstanceHealth,
        functions: Collection[str],
        ring: LogRing | None,
        warn: Callable[[str], None],
    ) -> None:
        self._host = host
        self._health = health
        self._functions = functions
        self._warn = warn
        self._runners = [_Runner(host, executor, check, ring, partial(self._on_result, check.name)) for check in checks]
        self._is_passing: dict[str, bool | None] = {check.name: None for check in checks}
        """Whether each health check passed on its latest run, by name, or None if the check has not finished
        a run yet.
        """
        self._first_timeout_ns = sum(check.timeout_ns for check in checks)

    def reject_until_checked(self) -> None:
        """Reject messages until the health checks have passed. Call this method before the instance registers."""
        for name in self._is_passing:
            self._health.report(f"check {name}", self._functions, f"health check {name} has not run yet")

    async def start(self) -> None:
        """Start the checks, and wait for their first results."""
        for runner in self._runners:
            runner.start()
        await wait_until(
            self._host, lambda: None not in self._is_passing.values(), POLL_INTERVAL_NS, self._first_timeout_ns
        )

    def stop(self) -> None:
        for runner in self._runners:
            runner.stop()

    def _on_result(self, name: str, reason: str) -> None:
        was_passing, self._is_passing[name] = self._is_passing[name], not reason
        if reason and was_passing is not False:
            self._warn(f"this instance is unhealthy and takes no messages: {reason}")
        elif not reason and was_passing is False:
            self._warn(f"health check {name} passes again")
        self._health.report(f"check {name}", self._functions, reason)


class _Runner:
    """Runs one health check periodically, on the same thread or event loop as the server's functions.

    The next run of the check never starts before the previous run has ended. The `on_result` callback receives the
    reason for each failure, and "" for each success.
    """

    def __init__(
        self, host: Host, executor: Executor, check: HealthCheck, ring: LogRing | None, on_result: Callable[[str], None]
    ) -> None:
        self._host = host
        self._executor = executor
        self._check = check
        self._ring = ring
        self._on_result = on_result
        self._run = 0
        """The sequence number of the current execution of the check, or of the next one if none is in progress."""
        self._timer: Timer | None = None
        """The timer for the current run's timeout, or for the start of the next run."""
        self._is_overdue = False
        self._is_stopped = False

    def start(self) -> None:
        self._is_overdue = False
        run, method = self._run, self._check.method
        is_async = inspect.iscoroutinefunction(method)

        def on_begin() -> None:
            # A `def` check's timeout starts only now, so that waiting behind a long function does not fail it.
            if not is_async:
                self._host.submit(lambda: self._start_timeout(run))

        cancel = call_method(self._executor, method, (), self._ring, self._failure_reason, self._on_end, on_begin)
        if is_async:
            self._start_timeout(run, cancel)

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _start_timeout(self, run: int, cancel: Callable[[], None] = lambda: None) -> None:
        def on_timeout() -> None:
            self._is_overdue = True
            check = self._check
            self._on_result(f"health check {check.name} did not finish within {check.timeout_ns / 1e9:g} s")
            cancel()

        if run == self._run and not self._is_stopped:
            self._timer = self._host.call_at(self._host.now() + self._check.timeout_ns, on_timeout)

    def _on_end(self, reason: str) -> None:
        self._run += 1
        if self._timer is not None:
            self._timer.cancel()
        if self._is_stopped:
            return
        if not self._is_overdue:
            self._on_result(reason)
        self._timer = self._host.call_at(self._host.now() + self._check.interval_ns, self.start)

    def _failure_reason(self, result: object, error: BaseException | None) -> str:
        name = self._check.name
        result = result if error is None else error
        if isinstance(result, BaseException):
            return f"health check {name} raised {type(result).__name__}: {result}".removesuffix(": ")
        if isinstance(result, str) and result:
            return f"health check {name} returned {result!r}"
        if inspect.iscoroutine(result):
            result.close()
            return f"health check {name} returned a coroutine: make it `async def`, and await that"
        return f"health check {name} returned False" if result is False else ""
