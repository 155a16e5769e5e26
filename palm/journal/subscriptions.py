"""Delivers the journal's notifications to subscribers. Each channel in use has one listener and one thread."""

from __future__ import annotations

import hashlib
import os
import selectors
import threading
from functools import lru_cache, partial
from typing import Callable, Protocol

from palm.errors import JournalError

RECONNECT_DELAY_S = 1.0
CHECK_INTERVAL_S = 5.0
"""How long a listener may be silent before it checks its connection."""


class Listener(Protocol):
    """Receives the notifications of one channel. Its methods raise only JournalError."""

    def fileno(self) -> int: ...

    def receive(self) -> list[str]:
        """Return the notifications that have arrived. If there are none, check that more can still arrive."""

    def close(self) -> None: ...


@lru_cache(maxsize=256)
def channel_id(channel: str) -> str:
    """Return a name for the channel that is valid as a file name and as a PostgreSQL identifier."""
    return f"palm_{hashlib.sha256(channel.encode()).hexdigest()[:16]}"


class Subscriptions:
    """The subscribers to one notification channel in this process.

    The listening thread starts with the first subscriber and runs until `close`, even if no subscriber is left.
    """

    def __init__(self, listen: Callable[[], Listener | None]) -> None:
        """`listen` returns None if the database cannot deliver notifications."""
        self._listen = listen
        self._callbacks: dict[object, Callable[[str], None]] = {}
        self._stop_read_fd = self._stop_write_fd = -1
        self._is_started = threading.Lock()

    def add(self, callback: Callable[[str], None]) -> Callable[[], object]:
        key = object()
        self._callbacks[key] = callback
        if self._is_started.acquire(blocking=False):
            self._stop_read_fd, self._stop_write_fd = os.pipe()
            threading.Thread(target=self._run, name="palm-journal-listener", daemon=True).start()
        return partial(self._callbacks.pop, key, None)

    def close(self) -> None:
        if self._stop_write_fd >= 0:
            os.write(self._stop_write_fd, b"x")

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._stop_read_fd, selectors.EVENT_READ)
            while not selector.select(0):
                try:
                    if (listener := self._listen()) is None:
                        selector.select()
                    else:
                        self._relay(listener, selector)
                except JournalError:  # safe to ignore: subscribers also poll the journal, and see the error then
                    selector.select(RECONNECT_DELAY_S)
        os.close(self._stop_read_fd)
        os.close(self._stop_write_fd)

    def _relay(self, listener: Listener, selector: selectors.BaseSelector) -> None:
        fd = listener.fileno()
        selector.register(fd, selectors.EVENT_READ)
        try:
            texts = ["", *listener.receive()]
            while True:
                for text in dict.fromkeys(texts):
                    for callback in list(self._callbacks.values()):
                        callback(text)
                if any(key.fd == self._stop_read_fd for key, _ in selector.select(CHECK_INTERVAL_S)):
                    return
                texts = listener.receive()
        finally:
            selector.unregister(fd)
            listener.close()
