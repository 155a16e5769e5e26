"""Guesses from the name of a mock whether it stands for something that sends."""

from __future__ import annotations

import inspect
import linecache
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any
from unittest.mock import CallableMixin, NonCallableMock

from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.origin import current_message
from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.user_files import is_palm_file, is_user_file
from palm.testing.suite_check.sends.model import OutgoingCall, idempotency_key_in, values_in

QUEUE_VERBS = ("apply_async", "delay", "enqueue", "produce", "publish")
VERBS = ("capture", "charge", "deliver", "notify", "pay", "post", "refund", "send", "sendmail", "transfer")
"""The reference lists these verbs."""

_QUEUES = re.compile(rf"(^|_)a?({'|'.join(QUEUE_VERBS)})(_|$)|^send(_task|_message)?$")
_SENDS = re.compile(rf"(^|_)a?({'|'.join(VERBS)})(_|$)|^create$")
_READS = re.compile(r"_*(get|fetch|find|load|list|is|has|can|should)_")
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")
_NAME_IN_REPR = re.compile(r" name='([^']*)'")


@contextmanager
def watching_mocks(on_send: Callable[[OutgoingCall], None]) -> Iterator[None]:
    """Report the calls that simulated functions make to mocks which seem to send."""
    real = CallableMixin.__call__

    def call(mock: Any, /, *args: Any, **options: Any) -> Any:
        if current_message() is not None:
            with outside_user_code():
                if (send := describe_mock(mock, *args, **options)) is not None:
                    on_send(send)
        return real(mock, *args, **options)

    with patched(CallableMixin, "__call__", call):
        yield


def describe_mock(mock: Any, /, *args: Any, **options: Any) -> OutgoingCall | None:
    name = _name_of(mock)
    method = _WORD_BOUNDARY.sub("_", name.rpartition(".")[2]).lower()
    is_queue = bool(_QUEUES.search(method))
    if _READS.match(method) or not (is_queue or _SENDS.search(method)):
        return None
    call = OutgoingCall(name, idempotency_key_in((args, options)), is_guess=True)
    if not is_queue or (method.startswith("send") and "mail" in name.lower()):
        return call
    is_delayed = any(options.get(option) is not None for option in ("countdown", "eta", "delay", "at"))
    task_id = tuple(values_in(options.get("id"))) if "enqueue" in method else ()
    return call._replace(
        key=call.key or task_id or None,
        message=() if is_delayed else values_in((args, options)),
        follows_commit="on_commit" in method or options.get("connection") is not None,
    )


def _name_of(mock: Any) -> str:
    """Return a mock's own name, or else the name by which it is called. `monkeypatch.setattr` gives it none."""
    if own := _NAME_IN_REPR.search(NonCallableMock.__repr__(mock)):
        return own[1]
    frame: FrameType | None = sys._getframe()
    while frame is not None and is_palm_file(frame.f_code.co_filename):
        frame = frame.f_back
    if frame is None or not is_user_file(frame.f_code.co_filename):
        return ""
    start = inspect.getframeinfo(frame, context=0).positions
    code = linecache.getline(frame.f_code.co_filename, frame.f_lineno).encode()[start.col_offset if start else 0 :]
    called = re.match(rb"([\w.]+)\(", code)
    return called[1].decode() if called else ""
