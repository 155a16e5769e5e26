"""Overlaps the requests to an object store, each of which spends most of its time waiting for the answer.

It uses plain threads, which work with every filesystem of fsspec, and which the simulator runs deterministically. A
`ThreadPoolExecutor` would keep the program from exiting until a download that nobody needs has ended.
"""

from __future__ import annotations

import threading
from typing import Callable, Generic, Protocol, Sequence, TypeVar

Item = TypeVar("Item")
Value = TypeVar("Value")

MAX_REQUESTS = 32
"""The requests that one reader or writer has in flight. With more, a process only waits for its own CPU."""


class Storage(Protocol):
    max_requests: int


class BackgroundCall(Generic[Value]):
    """A call that starts at once on its own thread. The caller limits how many there are, and may abandon them."""

    def __init__(self, work: Callable[[], Value]) -> None:
        self._error: BaseException | None = None
        self._done = threading.Event()
        try:
            threading.Thread(target=self._run, args=[work], name="palm-storage", daemon=True).start()
        except RuntimeError:  # the process is at its limit of threads, or is exiting
            self._run(work)

    @property
    def is_done(self) -> bool:
        return self._done.is_set()

    def result(self) -> Value:
        """Wait for the call to end, and return its value or raise its exception."""
        self._done.wait()
        if self._error is not None:
            raise self._error
        return self._value

    def _run(self, work: Callable[[], Value]) -> None:
        try:
            self._value = work()
        except BaseException as error:  # raised by `result`
            self._error = error
        self._done.set()


def for_each(
    location: Storage, work: Callable[[Item], Value], items: Sequence[Item], *, max_at_once: int = MAX_REQUESTS
) -> list[Value]:
    """Call `work` for each item, up to `location.max_requests` at once, and return the results in order.

    After an exception no further call starts. Once the others have ended, that of the earliest item is raised.
    `max_at_once` is a stricter limit for calls that need much memory.
    """
    thread_count = min(location.max_requests, max_at_once, len(items))
    if thread_count < 2:
        return list(map(work, items))
    waiting = list(reversed(range(len(items))))
    results: dict[int, Value] = {}
    errors: dict[int, BaseException] = {}

    def run_items() -> None:
        while not errors:
            try:
                index = waiting.pop()
            except IndexError:
                return
            try:
                results[index] = work(items[index])
            except BaseException as error:  # raised below
                errors[index] = error

    try:
        for call in [BackgroundCall(run_items) for _ in range(thread_count)]:
            call.result()
    finally:
        waiting.clear()  # after Ctrl-C
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(len(items))]
