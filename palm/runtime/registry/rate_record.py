"""Records in the registry when a rate-limited function may next be called, so that a restart cannot reset the limit."""

from __future__ import annotations

import re
from math import ceil
from typing import Callable

from palm.errors import AuthRefused, RegistryError
from palm.ports.host import Host
from palm.runtime.run_queue import RunQueue

MIN_RECORDED_NS = 1_000_000_000
"""Shorter intervals between calls are not recorded. Starting a process takes about as long, and the limit keeps the
load on the registry low.
"""


class RateRecord:
    """The registry key of one rate-limited function, which all instances of the server write.

    The value has the wall-clock time (ns) of the latest write, and the writer's wait (ns) for its next call. A new
    instance waits as long, because it may be replacing the writer. The key then expires. The wait is stored as it would
    be at one call a second, so that an instance with a different `rate` applies its own.
    """

    def __init__(self, host: Host, key: str, run_queue: RunQueue, warn: Callable[[str], None]) -> None:
        self._host = host
        self._key = key
        self._run_queue = run_queue
        self._warn = warn
        self._is_writing = False

    async def start(self) -> None:
        """Apply the recorded time to the function's queue, and record its calls from now on."""
        host = self._host
        record = (await host.registry.get(self._key)).find(self._key)
        if record is not None and re.fullmatch(rb"\d{1,20} \d{1,20}", record.value):
            written_at, unit_wait_ns = map(int, record.value.split())
            elapsed_ns = max(0, host.wall() - written_at)  # the writer's clock may be ahead
            self._run_queue.next_call_at = host.now() - elapsed_ns + unit_wait_ns / self._run_queue.capacity.rate
        self._run_queue.on_rate_used = self._on_rate_used

    def _on_rate_used(self) -> None:
        if not self._is_writing and self._run_queue.interval_ns >= MIN_RECORDED_NS:
            self._is_writing = True
            self._host.spawn(self._write(), "record a rate-limited call")

    async def _write(self) -> None:
        host = self._host
        wait_ns = max(0, round(self._run_queue.next_call_at) - host.now())
        value = b"%d %d" % (host.wall(), round(wait_ns * self._run_queue.capacity.rate))
        try:
            lease = await host.registry.grant(ceil(wait_ns / 1e9) + 1)
            await host.registry.put(self._key, value, lease.id)
        except AuthRefused as error:
            self._run_queue.on_rate_used = None
            self._warn(f"a restart will reset a rate limit: {error}")
        except RegistryError:
            pass  # calls must not depend on the registry, and the next call writes the key again
        finally:
            self._is_writing = False
