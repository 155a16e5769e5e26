"""Decides whether a function that raised runs again for its message, and when."""

from __future__ import annotations

from collections.abc import Callable

from palm.core.backoff import Backoff
from palm.core.message import Failure
from palm.ports.host import Host
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.options import Options

MAX_BACKOFF_NS = 60_000_000_000


class Retries:
    """The retries of one function."""

    def __init__(self, host: Host, name: str, options: Options, stats: FunctionStats) -> None:
        self._host = host
        self._name = name
        self._options = options
        # With jitter, messages that failed together are not retried together.
        self._backoff = Backoff(first_ns=options.backoff_ns, max_ns=MAX_BACKOFF_NS, jitter=0.25)
        self._draws = 0
        """Number of random pauses drawn so far."""
        self._stats = stats

    def later(self, tries: int, failure: Failure, expires: int | None, run: Callable[[], None]) -> Failure | None:
        """Have `run` called when it is time for the next try. If there is no further try, return the failure that ends
        the message."""
        options, now = self._options, self._host.now()
        if tries > options.retries:
            return _told(failure, f"{tries} tries")
        self._draws += 1
        due = now + self._backoff.delay_ns(tries, self._host.draw(f"retry/{self._name}", self._draws).random())
        if expires is not None and due >= expires:
            return _told(failure, f"{tries} of {options.retries + 1} tries; its deadline leaves no time for more")
        self._stats.record_retry(failure, now)
        self._stats.awaiting_retry += 1
        self._host.call_at(due, lambda: self._retry(run))
        return None

    def _retry(self, run: Callable[[], None]) -> None:
        self._stats.awaiting_retry -= 1
        run()


def _told(failure: Failure, tries: str) -> Failure:
    return failure._replace(text=f"{failure.text} ({tries})")
