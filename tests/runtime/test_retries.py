"""The exact timing of retries, and the caller's error when there is no retry."""

from __future__ import annotations

import pytest

from palm.core.effect import Invoke
from palm.core.message import Batch, Failure, Header, JobId, Peer, Retry
from palm.core.route import parse_route
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.queues.retries import Retries
from palm.runtime.user_code.runner import Raised
from palm.sim.world import World
from tests.support.kernels import run_to_end

S = 1_000_000_000
FAILURE = Failure("HANDLER_RAISED", "KeyError", "'x'", "", "one", "f")
HEADER = Header(JobId(Peer("client"), 1, 1), parse_route("one.f"), 0)


def retry_delay(backoff_ns: int, tries: int, *, expires: int | None = None) -> int | str:
    """Return the delay before the next try, or the text with which the message fails."""
    world, stats = World(7), FunctionStats()
    host = world.host("one")
    run_to_end(world.kernel, world.kernel.sleep(S))
    invoke = Invoke(1, Batch(HEADER, 0, [0], [b""]), expires)
    outcome = Retries(host, "f", Options(retries=9, backoff_ns=backoff_ns), stats).decide(
        tries, Raised(FAILURE), invoke, 0
    )
    assert stats.retried == isinstance(outcome, Retry)
    return outcome.delay if isinstance(outcome, Retry) else outcome.text


@pytest.mark.parametrize(("tries", "max_ns"), [(1, S), (2, 2 * S), (3, 4 * S), (9, 60 * S)])
def test_backoff_doubles_up_to_a_minute(tries: int, max_ns: int) -> None:
    """Jitter shortens it by up to a quarter, so that retries do not coincide."""
    waited = retry_delay(S, tries)
    assert isinstance(waited, int) and 0.75 * max_ns <= waited < max_ns


def test_final_error_says_why_there_is_no_retry() -> None:
    """Either all tries are used up, or the deadline comes before the next one."""
    assert retry_delay(S, 10) == "'x' (10 tries)"
    waited = retry_delay(S, 1)
    assert isinstance(waited, int)
    assert retry_delay(S, 1, expires=S + waited + 1) == waited
    assert retry_delay(S, 1, expires=S + waited) == "'x' (1 of 10 tries; its deadline leaves no time for more)"
