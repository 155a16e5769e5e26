"""Delivers the journal's notifications to subscribers. Each channel in use has one listener and one thread.

Subscribers also poll, so a listener only saves time. At the database's connection limit, transactions come first.
"""

from __future__ import annotations

import logging
import os
import selectors
import threading
from functools import partial
from random import SystemRandom
from typing import Callable, Protocol

from palm.errors import JournalError
from palm.journal.connection_limits import FULL_POOL_HINT, Login, reached_limit

RECONNECT_DELAY_S = 1.0
CHECK_INTERVAL_S = 5.0
"""How long a listener may be silent before it checks its connection."""

LIMIT_PAUSE_S = 5.0, 10.0
"""The range of a listener's pause at the connection limit. Dispatchers retry far more often, and so get a free one."""

log = logging.getLogger("palm.journal")

_listening: dict[Subscriptions, tuple[int, str]] = {}
"""The process id and the journal's URL of each open listener. A worker's functions and its dispatcher have separate
clients, but share the limit.
"""

pause_in_parent: dict[int, Callable[[str, str], None]] = {}
"""In a worker's child, the function that makes the worker call `pause_listeners`. The key is the child's process id,
because a fork must not write to the child's channel.
"""


class Listener(Protocol):
    """Receives the notifications of its channels. Its methods raise only JournalError."""

    login: Login | None
    """None if the database has no connection limit."""

    def fileno(self) -> int: ...

    def receive(self) -> list[str]:
        """Return the notifications that have arrived. If there are none, check that more can still arrive."""

    def close(self) -> None: ...


def listener_may_share_limit(url: str, refusal: str) -> bool:
    """Return whether a listener of this process to a journal may count against the limit in any database's refusal."""
    logins = [subscriptions.login for subscriptions in _listening_to(url)]
    return any(login is not None and login.may_share_limit(refusal) for login in logins)


def pause_listeners(url: str, refusal: str) -> bool:
    """Close the listeners to a journal in this process and its worker. Returns whether there may have been any."""
    found = _listening_to(url)
    for subscriptions in found:
        subscriptions.pause(refusal)
    if ask_parent := pause_in_parent.get(os.getpid()):
        ask_parent(url, refusal)
    return bool(found or ask_parent)


def _listening_to(url: str) -> list[Subscriptions]:
    return [subscriptions for subscriptions, key in _listening.copy().items() if key == (os.getpid(), url)]


class Subscriptions:
    """The subscribers that share one listener in this process.

    The listening thread starts with the first subscriber and runs until `close`, even if no subscriber is left.
    """

    def __init__(self, url: str, listen: Callable[[], Listener | None], on_failure: Callable[[], None]) -> None:
        """`listen` returns None if the database cannot deliver notifications."""
        self.login: Login | None = None
        self._url = url
        self._listen = listen
        self._on_failure = on_failure
        self._callbacks: dict[object, Callable[[str], None]] = {}
        self._wake_read_fd = self._wake_write_fd = -1
        self._wake_lock = threading.Lock()
        """Keeps the thread from closing the pipe while another writes to it."""
        self._is_started = threading.Lock()
        self._is_closed = self._has_warned = False
        self._refusal = ""

    def add(self, callback: Callable[[str], None]) -> Callable[[], object]:
        key = object()
        self._callbacks[key] = callback
        if self._is_started.acquire(blocking=False):
            self._wake_read_fd, self._wake_write_fd = os.pipe()
            threading.Thread(target=self._run, name="palm-journal-listener", daemon=True).start()
        return partial(self._callbacks.pop, key, None)

    def pause(self, refusal: str) -> None:
        """Close the listener for a while, as if the database had refused its connection."""
        with self._wake_lock:
            if not self._refusal and not self._is_closed:
                self._refusal = refusal
                os.write(self._wake_write_fd, b"x")

    def close(self) -> None:
        with self._wake_lock:
            if self._wake_write_fd >= 0:
                self._is_closed = True
                os.write(self._wake_write_fd, b"x")

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._wake_read_fd, selectors.EVENT_READ)
            while not self._is_closed:
                try:
                    if (listener := self._listen()) is None:
                        self._sleep(selector, None)
                    else:
                        self._relay(listener, selector)
                except JournalError as error:  # safe to ignore: subscribers also poll, and see the error then
                    self._on_failure()
                    self._sleep(selector, self._on_error(error))
        with self._wake_lock:
            os.close(self._wake_read_fd)
            os.close(self._wake_write_fd)

    def _on_error(self, error: JournalError) -> float:
        """Warn once of a connection limit, and return the time until the next attempt."""
        if not reached_limit(error) and FULL_POOL_HINT not in str(error):
            return RECONNECT_DELAY_S
        if not self._has_warned:
            self._has_warned = True
            log.warning("no connection is left for notifications, so this process polls until one is: %s", error)
        return SystemRandom().uniform(*LIMIT_PAUSE_S)  # workers may all have seeded `random` alike

    def _sleep(self, selector: selectors.BaseSelector, seconds: float | None) -> None:
        """Wait while there is no listener. Only `close` ends the wait early."""
        while not self._is_closed and selector.select(seconds):
            os.read(self._wake_read_fd, 1)
            self._refusal = ""

    def _relay(self, listener: Listener, selector: selectors.BaseSelector) -> None:
        fd = listener.fileno()
        selector.register(fd, selectors.EVENT_READ)
        self.login = listener.login
        _listening[self] = os.getpid(), self._url
        try:
            texts = ["", *listener.receive()]
            while True:
                for text in texts:
                    for callback in list(self._callbacks.values()):
                        callback(text)
                selector.select(CHECK_INTERVAL_S)
                if self._is_closed:
                    return
                if self._refusal:
                    raise JournalError(self._refusal, "unavailable")
                texts = listener.receive()
        finally:
            del _listening[self]
            selector.unregister(fd)
            listener.close()
