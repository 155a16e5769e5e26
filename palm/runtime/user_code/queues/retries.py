"""Decides whether and when a message is retried after its function has raised an exception."""

from __future__ import annotations

from palm.core.backoff import Backoff
from palm.core.effect import Invoke
from palm.core.message import Failure, Retry
from palm.ports.host import Host
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.results.stored_retries import stored_retry
from palm.runtime.user_code.runner import Raised


class Retries:
    """Applies the retry limit and the backoff delay of one function."""

    def __init__(self, host: Host, name: str, options: Options, stats: FunctionStats) -> None:
        self._host = host
        self._name = name
        self._options = options
        # With jitter, messages that failed together are not retried together.
        self._backoff = Backoff(first_ns=options.backoff_ns, max_ns=options.max_backoff_ns, jitter=0.25)
        self._draws = 0
        """The number of random backoff delays that have been generated so far."""
        self._stats = stats

    def decide(self, tries: int, raised: Raised, effect: Invoke, index: int) -> Retry | Failure:
        """Return a `Retry` if the message at `index` should run again. If it has no retries left, or its deadline is
        too close, return its final `Failure`. For a task, return a `Failure` that asks its dispatcher for the retry.
        """
        options, now, failure = self._options, self._host.now(), raised.failure
        if tries > options.retries:
            return _with_tries(failure, tries, f"{tries} tries")
        if raised.delay_s is None:
            self._draws += 1
            delay = self._backoff.delay_ns(tries, self._host.rng(f"retry/{self._name}", self._draws).random())
        else:
            delay = round(raised.delay_s * 1e9)
        if effect.expires is not None and delay >= effect.batch.header.without_overtime(effect.expires - now):
            text = f"{tries} of {options.retries + 1} tries; its deadline leaves no time for more"
            return _with_tries(failure, tries, text)
        is_answer = failure.status > 0
        if not is_answer:  # the alerts about retries are for faults
            self._stats.record_retry(failure, now, now + delay, tries)
        stored = stored_retry(tries, delay, effect, index)
        return Retry(tries, max(1_000, delay), is_answer) if stored is None else failure._replace(retry=stored)


def _with_tries(failure: Failure, tries: int, text: str) -> Failure:
    full_text = failure.text if failure.status else f"{failure.text} ({text})"  # an answer's text is for end users
    return failure._replace(text=full_text, indefinite=failure.indefinite or tries > 1)
