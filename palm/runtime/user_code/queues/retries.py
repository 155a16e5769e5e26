"""Decides whether and when a message is retried after its function has raised an exception."""

from __future__ import annotations

from palm.core.backoff import Backoff
from palm.core.message import Failure, Retry
from palm.ports.host import Host
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.function_stats import FunctionStats

MAX_BACKOFF_NS = 60_000_000_000


class Retries:
    """Applies the retry limit and the backoff delay of one function."""

    def __init__(self, host: Host, name: str, options: Options, stats: FunctionStats) -> None:
        self._host = host
        self._name = name
        self._options = options
        # With jitter, messages that failed together are not retried together.
        self._backoff = Backoff(first_ns=options.backoff_ns, max_ns=MAX_BACKOFF_NS, jitter=0.25)
        self._draws = 0
        """The number of random backoff delays that have been generated so far."""
        self._stats = stats

    def decide(self, tries: int, failure: Failure, expires: int | None) -> Retry | Failure:
        """Return a `Retry` if the failed message should run again. If the message has no retries left, or its deadline
        is too close, return its final `Failure` instead.
        """
        options, now = self._options, self._host.now()
        if tries > options.retries:
            return _with_tries(failure, f"{tries} tries")
        self._draws += 1
        due = now + self._backoff.delay_ns(tries, self._host.rng(f"retry/{self._name}", self._draws).random())
        if expires is not None and due >= expires:
            return _with_tries(failure, f"{tries} of {options.retries + 1} tries; its deadline leaves no time for more")
        self._stats.record_retry(failure, now, due, tries)
        return Retry(tries, max(1_000, due - now))


def _with_tries(failure: Failure, tries: str) -> Failure:
    return failure._replace(text=f"{failure.text} ({tries})")
