"""Helpers for tests that drive the simulator's kernel directly."""

from palm.errors import HarnessError
from palm.sim.kernel import FOREVER, Kernel


def run_to_end(kernel: Kernel, coroutine, limit_ns: int = FOREVER):
    """Run the simulation until `coroutine` finishes, and return its result or raise its exception.

    Raises HarnessError if it is still waiting when no events are left or the time `limit_ns` is reached.
    """
    results, errors = [], []

    async def follow() -> None:
        try:
            results.append(await coroutine)
        except Exception as error:  # re-raised to the caller below
            errors.append(error)

    task = kernel.spawn(follow(), "complete")
    if not kernel.run_until(lambda: task.done, limit_ns):
        task.kill()
        raise HarnessError(
            f"at {kernel.now} ns: the coroutine is still waiting, but no events are left or the time limit is reached"
        )
    if errors:
        raise errors[0]
    return results[0]


def is_idle(kernel: Kernel) -> bool:
    """Whether no events are scheduled."""
    return len(kernel._queue) <= kernel._cancelled
