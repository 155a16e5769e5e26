"""Bounds the memory that the gateway spends on payloads and results, across HTTP, WebSocket and gRPC.

Each request reserves memory before it buffers anything. If the memory budget is exhausted, the request waits, and the
gateway stops reading from its connection. The request is rejected if no memory is released in time.

Live streams can keep their memory for any time, so they are counted apart: see `palm.gateway.live_share`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Self

from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.route import Stage
from palm.errors import BadRequest, Overloaded, PalmError

KIB = 1 << 10
MIB = 1 << 20

MIN_BUDGET_BYTES = 2 * MAX_PAYLOAD_BYTES
"""The smallest allowed memory budget. A budget of this size still has room for one payload of the maximum size."""

REQUEST_BYTES = 16 * KIB
"""The fixed number of bytes that each request reserves from the memory budget, in addition to the size of its payload.
Because every request reserves at least this much, the budget also limits the number of concurrent requests.
"""

SMALL_BYTES = MIB
"""The size up to which a reservation counts as small. A quarter of the memory budget is kept for small reservations, so
that large uploads do not block small calls.
"""

MIN_WINDOW_BYTES = 64 * KIB
MAX_WAIT_S = 10.0

MAX_WAITERS = 128
"""The maximum number of requests that may wait for memory. The number is limited because each waiting request still
uses memory for its connection's read buffer.
"""


class ResultDropped(PalmError):
    """The function ran, but the gateway had no memory left for its result."""

    definite = False


class MemoryBudget:
    """The buffer memory that all requests share. Use this class only from the gateway's event loop.

    Args:
        limit_bytes: The maximum number of bytes that all requests together may reserve.
        max_wait_s: How long a request waits for memory before it is rejected.
    """

    def __init__(self, limit_bytes: int, max_wait_s: float = MAX_WAIT_S) -> None:
        if limit_bytes < MIN_BUDGET_BYTES:
            raise BadRequest(f"--buffer-memory is {limit_bytes // MIB}; the minimum is {MIN_BUDGET_BYTES // MIB} (MiB)")
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        """The total of all reservations, which excludes live streams."""
        self.live_limit_bytes = limit_bytes // 2
        self.live_bytes = self.live_streams = 0
        self.fast_streams: Counter[int] = Counter()
        """The number of live streams that have reached each level of `palm.gateway.live_share`."""
        self.function_bytes: Counter[Stage] = Counter()
        """Each function's part of `live_bytes`."""
        self.reserve_bytes: Counter[Stage] = Counter()
        """The part of `function_bytes` in streams that were admitted although the live streams' share was full."""
        self._kept_bytes = max(limit_bytes - self.live_limit_bytes, MIN_BUDGET_BYTES * 3 // 4)
        """The part that other requests keep, even if live streams exceed their share. The largest payload fits."""
        self._max_wait_s = max_wait_s
        self._jobs = 0
        self._waiters: dict[asyncio.Future[None], tuple[Reservation, int]] = {}

    def reservation(self) -> Reservation:
        """Return an empty reservation, which is released at the end of its `with` block."""
        return Reservation(self)

    def hold_live(self, change_bytes: int) -> None:
        """Count more memory for live streams, or less if the change is negative."""
        self.live_bytes += change_bytes
        if self._waiters and change_bytes < 0:
            self._wake_waiters()

    def _available_bytes(self) -> int:
        """Return the limit on all reservations, which is the memory that live streams leave to them."""
        return max(self.limit_bytes - self.live_bytes, self._kept_bytes)

    def _try_grow(self, reservation: Reservation, size_bytes: int) -> bool:
        # The task that reads a job's payloads can briefly outlive the request, so the reservation may be released.
        if size_bytes <= reservation.size_bytes or reservation._is_released:
            return True
        used_bytes = self.used_bytes + size_bytes - reservation.size_bytes
        available_bytes = self._available_bytes()
        if used_bytes > (available_bytes if size_bytes <= SMALL_BYTES else available_bytes * 3 // 4):
            return False
        self.used_bytes, reservation.size_bytes = used_bytes, size_bytes
        return True

    async def _wait_to_grow(self, reservation: Reservation, size_bytes: int) -> None:
        if len(self._waiters) >= MAX_WAITERS:
            raise self._overloaded()
        granted = asyncio.get_running_loop().create_future()
        self._waiters[granted] = reservation, size_bytes
        try:
            await asyncio.wait([granted], timeout=self._max_wait_s)
        finally:
            del self._waiters[granted]
        if not granted.done():
            raise self._overloaded()

    def _resize(self, reservation: Reservation, size_bytes: int) -> None:
        change = size_bytes - reservation.size_bytes
        reservation.size_bytes = size_bytes
        self.used_bytes += change
        if self._waiters and change < 0:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        for granted, (waiter, wanted) in self._waiters.items():
            if not granted.done() and self._try_grow(waiter, wanted):
                granted.set_result(None)

    def _window_for_new_job(self) -> int:
        """Return the byte limit for a new job's messages in flight.

        The n-th concurrent job gets 1/(8n) of the memory budget. Once half of the budget is in use, new jobs get a much
        smaller limit.
        """
        available_bytes = self._available_bytes()
        share = min(WINDOW_BYTES, available_bytes // (8 * self._jobs))
        if self.used_bytes + share > available_bytes // 2:
            share = min(share // 8, SMALL_BYTES // 2)
        return max(share, MIN_WINDOW_BYTES)

    def _overloaded(self) -> Overloaded:
        return Overloaded(
            f"the gateway's {self.limit_bytes // MIB} MiB of buffer memory are in use: "
            "retry later, or raise its --buffer-memory"
        )


class Reservation:
    """One request's share of the gateway's memory budget.

    The methods that enlarge a reservation raise `Overloaded` if the budget has no room.
    """

    __slots__ = ("_budget", "_fixed_bytes", "_is_job", "_is_released", "size_bytes")

    def __init__(self, budget: MemoryBudget) -> None:
        self.size_bytes = 0
        self._budget = budget
        self._fixed_bytes = REQUEST_BYTES
        self._is_job = self._is_released = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._budget._jobs -= self._is_job
        self.release()

    def release(self) -> None:
        """Return all memory before the request has ended."""
        self._is_released = True
        self._budget._resize(self, 0)

    async def reserve(self, payload_bytes: int) -> None:
        """Wait until enough memory has been reserved for a payload of the given size."""
        size_bytes = self._fixed_bytes + payload_bytes
        if not self._budget._try_grow(self, size_bytes):
            await self._budget._wait_to_grow(self, size_bytes)

    def reserve_nowait(self, payload_bytes: int) -> None:
        """Reserve memory without waiting, for a payload that is already in memory."""
        if not self._budget._try_grow(self, self._fixed_bytes + payload_bytes):
            raise self._budget._overloaded()

    async def reserve_partial(self, received_bytes: int) -> None:
        """Wait until enough memory is reserved for a payload whose total size is not yet known. `received_bytes` is the
        number of the payload's bytes that have arrived so far.

        Once more than 1 MiB has arrived, the maximum payload size is reserved in one step. If reservations grew
        gradually, several requests could each hold half of the memory that they need, and deadlock.
        """
        await self.reserve(received_bytes if received_bytes <= SMALL_BYTES else MAX_PAYLOAD_BYTES)

    async def reserve_window(self) -> int:
        """Reserve memory for a job's messages in flight, and return how many bytes the job may have in flight."""
        self._is_job = True
        self._budget._jobs += 1
        window_bytes = self._budget._window_for_new_job()
        self._fixed_bytes += window_bytes
        await self.reserve(0)
        return window_bytes

    def shrink(self, payload_bytes: int) -> None:
        """Reduce the reservation to the amount that a payload of the given size needs, and release the excess
        memory.
        """
        self._budget._resize(self, min(self.size_bytes, self._fixed_bytes + payload_bytes))

    def hold_result(self, result_bytes: int) -> None:
        """Resize the reservation to hold a call's result instead of its payload.

        The function has already run, so the gateway keeps the result even if doing so exceeds the memory budget. New
        requests then wait until enough memory has been released. Raises ResultDropped if total usage would exceed twice
        the budget.
        """
        if self._is_released:  # a live stream counts its results itself
            return
        budget, size_bytes = self._budget, self._fixed_bytes + result_bytes
        if size_bytes > SMALL_BYTES and budget.used_bytes + size_bytes - self.size_bytes > 2 * budget.limit_bytes:
            raise ResultDropped(
                f"the function ran, but its result of {result_bytes} bytes was dropped because the gateway's memory "
                "is full of results that clients have not read: raise its --buffer-memory"
            )
        budget._resize(self, size_bytes)
