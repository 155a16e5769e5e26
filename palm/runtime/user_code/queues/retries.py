"""Decides whether and when a message is retried after its function has raised an exception."""

from __future__ import annotations

from palm.core.backoff import Backoff
from palm.core.effect import Invoke
from palm.core.message import Failure, Retry, StoredRetry, TaskKind
from palm.ports.host import Host
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.runner import Raised
from palm.wire.metadata import decode_metadata

MAX_STORED_INPUT_BYTES = 1 << 20
"""The largest input of a task's later stage that travels back to the dispatcher with a failure."""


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
        self._stats.record_retry(failure, now, now + delay, tries)
        stored = _stored_retry(tries, delay, effect, index)
        return Retry(tries, max(1_000, delay)) if stored is None else failure._replace(retry=stored)


def _stored_retry(tries: int, delay: int, effect: Invoke, index: int) -> StoredRetry | None:
    """Return the retry for the journal, or None unless the message is a task that can be resumed at this stage."""
    header = effect.batch.header
    if header.is_claimed_task:  # the journal has the input of every stage that a dispatcher runs itself
        return StoredRetry(tries, delay, header.stage, None)
    if header.stage >= decode_metadata(header.metadata).stored_stages or header.parts or header.task != TaskKind.RUN:
        return None
    if header.stage == 0:
        return StoredRetry(tries, delay, 0, None)
    payload = effect.batch.payloads[index]
    if isinstance(payload, bytes) and len(payload) <= MAX_STORED_INPUT_BYTES:
        return StoredRetry(tries, delay, header.stage, payload)
    return None


def _with_tries(failure: Failure, tries: int, text: str) -> Failure:
    return failure._replace(text=f"{failure.text} ({text})", indefinite=failure.indefinite or tries > 1)
