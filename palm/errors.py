"""PALM's only exception tree.

Each class says whether the failure is *definite* (the thing asked for did not happen and will not) or *indefinite*
(it may have happened). Only indefinite failures are retried by PALM. Messages name the thing, the limit, the value and
the way out; they are shown to users as they are.
"""

from __future__ import annotations

import copyreg
import os
import re
from typing import Any, ClassVar, Iterable


class PalmError(Exception):
    """The base class of all errors that PALM raises on purpose. They can be pickled."""

    definite: ClassVar[bool] = True

    def __reduce__(self) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]  # not in its stub


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """`" (did you mean 'x'?)"` when `known` holds a near name, else the empty string."""
    from difflib import get_close_matches  # only for mistakes: each command imports this file

    near = get_close_matches(name, list(known), n=1, cutoff=0.5)
    return f" (did you mean {near[0]!r}?)" if near else ""


# -- what a caller asked for cannot be served ------------------------------------------------------------------------


class BadRequest(PalmError):
    """An argument or a field is not of the form that PALM takes; names the field and the form."""


class BadName(BadRequest):
    """A server, function, namespace or client name outside `[A-Za-z0-9_-]{1,128}`."""


class NoSuchServer(PalmError):
    """No live instance has that server name. The text lists the names that exist."""


class NoSuchFunction(PalmError):
    """The server has no function of that name. The text lists its functions."""


class StartFailed(PalmError):
    """A server's own `on_start` raised: the instance was not registered, and its process ends."""


class NameTaken(PalmError):
    """Instances of another kind serve under that name. The text names one of them, and the way out."""


class PayloadTooLarge(PalmError):
    """A payload is over `max_payload_bytes`. The text names both sizes, and the way out."""


class WaitTimeout(PalmError):
    """The caller's own time-out has passed. The text says what was waited for. No message is lost by it."""

    definite = False


class ClientClosed(PalmError):
    """The client was used after `close`, or closed under a running job."""


# -- how a message can end, other than by its result ------------------------------------------------------------------


class MessageFailed(PalmError):
    """A message ended without a result. `sequence` is its place in the job, counted from 0."""

    sequence: int | None = None


class Forbidden(MessageFailed):
    """The caller is not allowed to call the function, so it did not run. See `callers=` of `palm.function`."""


class HandlerFailed(MessageFailed):
    """The function raised an exception. Definite: PALM does not run the message again by itself.

    `kind` is the type name of the exception, `text` its text, `remote_traceback` its traceback as text, and `place` the
    file and line in the user's own code. `server`, `function`, `instance` and `attempt` say where it ran, and at which
    attempt.
    """

    def __init__(
        self,
        *,
        kind: str,
        text: str,
        remote_traceback: str = "",
        server: str = "",
        function: str = "",
        instance: str = "",
        attempt: int = 1,
    ) -> None:
        self.place = place_in(remote_traceback)
        # What a leader finds missing was at no single instance.
        where = (f"{self.place}; " if self.place else "") + (f"instance {instance}, " if instance else "")
        super().__init__(f"{server}.{function} raised {raised(kind, text)} ({where}attempt {attempt})")
        self.kind = kind
        self.text = text
        self.remote_traceback = remote_traceback
        self.server = server
        self.function = function
        self.instance = instance
        self.attempt = attempt


def raised(kind: str, text: str) -> str:
    """An exception as Python says it: that of a bare `assert` has no text."""
    return f"{kind}: {text}" if text else kind


def place_in(trace: str) -> str:
    """`"FILE, line N"` of `frame_in`; empty where there is none."""
    frame = frame_in(trace)
    return "" if frame is None else "{}, line {}".format(*frame)


def frame_in(trace: str) -> tuple[str, int] | None:
    """File and line: the last place of a traceback outside of libraries; of any, where there is no other. Those
    of Java and JavaScript begin with the last."""
    frames = [
        (not _LIBRARY.search(file) and not file.startswith(PACKAGE), file, line) for file, line in _PLACE.findall(trace)
    ] or [
        (not method.startswith(_JAVA_LIBRARIES) and "/node_modules/" not in file, file, line)
        for method, file, line in reversed(_JAVA_PLACE.findall(trace) or _JAVASCRIPT_PLACE.findall(trace))
    ]
    if not frames:
        return None
    _, file, line = ([frame for frame in frames if frame[0]] or frames)[-1]
    return file, int(line)


_PLACE = re.compile(r'^[ |]*File "([^"\n]+)", line (\d+)', re.MULTILINE)
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python\d|^[^/]")
"""Compiled libraries name their files as their makers had them: `pandas/_libs/tslibs/parsing.pyx`."""
_JAVA_PLACE = re.compile(r"^\s+at (?:\S*/)?([^\s/(]+)\(([^\s():]+):(\d+)\)", re.MULTILINE)
_JAVASCRIPT_PLACE = re.compile(r"^ +at (?:(.+) \()?(?:file://)?(/[^\n]+):(\d+):\d+\)?$", re.MULTILINE)
_JAVA_LIBRARIES = ("java.", "javax.", "jdk.", "sun.", "io.palm.")
PACKAGE = f"{os.path.dirname(__file__)}/"
"""What files of PALM begin with."""


class DeadlineExpired(MessageFailed):
    """The deadline of the message passed before its result came. Stages do not begin such a message."""


class DeadLettered(MessageFailed):
    """PALM has given up the message: too many instances died with it, or none answered."""

    definite = False


class FateUnknown(MessageFailed):
    """An instance was lost that may have run the message, and the message must not run twice."""

    definite = False


class JobCancelled(MessageFailed):
    """The job was cancelled, or its client was closed, while the message was in flight."""

    definite = False


# -- the registry -----------------------------------------------------------------------------------------------------


class RegistryError(PalmError):
    """The registry did not do what was asked; the subclass says what is known about it."""

    definite = False


class RegistryUnavailable(RegistryError):
    """No endpoint of the registry answered. The text names the endpoints, the operation, the time spent and the way
    out."""


class RegistryTimeout(RegistryError):
    """An endpoint was there but did not answer within the deadline. The operation may have been applied."""


class RegistryRefused(RegistryError):
    """The registry answered that it will not: an invalid request, too large a value, no space."""

    definite = True


class AuthRefused(RegistryError):
    """User, password, certificate or permission was refused; repeating it does not help."""

    definite = True


class Compacted(RegistryError):
    """The revision asked for is gone; list again and watch from the list's revision + 1."""

    definite = True

    def __init__(self, message: str, *, compact_revision: int = 0) -> None:
        super().__init__(message)
        self.compact_revision = compact_revision


class LeaseLost(RegistryError):
    """The lease has expired, was revoked, or is unknown to the registry."""

    definite = True


class Indefinite(RegistryError):
    """A transaction that may have been applied; read back a value of your own before repeating it."""


# -- stores -----------------------------------------------------------------------------------------------------------


class StoreRefused(PalmError):
    """The store refused the operation: a key or value is over its limit, or a disk is full. The text names the thing,
    the limit and the way out. If the leader changed at that moment, the next one may have done it."""


class StoreUnavailable(PalmError):
    """The store could not serve in time. The text says what it waits for, and whether a write may have been done."""

    definite = False


class WatchGap(PalmError):
    """A watch is too far behind, or the store began anew, so that changes are missing. List the keys, and watch from
    there."""


class StorageError(PalmError):
    """The directory of a store cannot be used: names it and says why."""


# -- the wire and files -----------------------------------------------------------------------------------------------


class BadFrame(PalmError):
    """Bytes from a socket that are not a PALM frame; counted and dropped, never passed on."""


class ScenarioError(PalmError):
    """A scenario file that cannot be run; names file, line, key and what was expected."""


class BadRecord(PalmError):
    """A file that is no recording of a run, or holds too little; names file, line and what was expected."""


class HarnessError(PalmError):
    """The simulator itself failed: verdict 3, never a finding about the code under test."""
