"""Notes each call of a method in `SENDERS`, and adds it to the timeline. The patches stay, so this is for a child."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from palm.sim.libraries.django import commit_hooks
from palm.sim.libraries.wrappers import holder_of, running_inside
from palm.sim.timeline.model import Timeline
from palm.sim.user_code.effects import effect
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.origin import current_origin
from palm.testing.suite_check.replay.hooks import install_hooks
from palm.testing.suite_check.sends.model import OUTGOING, OutgoingCall, Send
from palm.testing.suite_check.sends.senders import SENDERS, Describe

_OPEN_SEND = ContextVar[Send | None]("palm.testing.open_send", default=None)


class SendWatcher:
    """Appends to `sends`, which its owner replaces for each run."""

    def __init__(self, timeline: Timeline) -> None:
        self.sends: list[Send] = []
        self._timeline = timeline
        self._commit_hooks = commit_hooks.CommitHooks()
        install_hooks({commit_hooks.MODULE: self._commit_hooks.watch})
        install_hooks({module: partial(self._patch, methods) for module, methods in SENDERS.items()})

    def _patch(self, methods: Mapping[str, Describe], module: Any) -> None:
        for path, describe in methods.items():
            owner, name = holder_of(module, path)
            real = inspect.getattr_static(owner, name, None)
            # If the test has mocked the class or the method, the rule for mocks applies.
            if issubclass(type(owner), type) and inspect.isfunction(real) and not hasattr(real, "mock_calls"):
                setattr(owner, name, self._watched(real, describe))

    def _watched(self, real: Callable[..., Any], describe: Describe) -> Callable[..., Any]:
        return running_inside(lambda *args, **options: self._noting(self._call_of(describe, args, options)), real)

    def _call_of(self, describe: Describe, args: tuple[Any, ...], options: dict[str, Any]) -> OutgoingCall | None:
        if self._timeline.current_execution() is None or _is_lower_layer():
            return None
        # Wrong arguments are for the library to report.
        with outside_user_code(), suppress(TypeError, AttributeError, ValueError):
            return describe(*args, **options)
        return None

    @contextmanager
    def _noting(self, call: OutgoingCall | None) -> Iterator[None]:
        if call is None:
            yield
            return
        index, outer = len(self._timeline.steps), _OPEN_SEND.get()
        with effect(OUTGOING, call.name.replace(" ", ":"), writes=False):
            if index < len(self._timeline.steps):  # an import, for example, takes no steps
                registered_at = self._commit_hooks.running_callbacks_line()
                self.sends.append(Send(call, self._timeline.steps[index], outer, registered_at))
                _OPEN_SEND.set(self.sends[-1])
            try:
                yield
            finally:
                _OPEN_SEND.set(outer)


def _is_lower_layer() -> bool:
    """Whether a library is only carrying out a send that has been noted, as urllib3 does for requests."""
    outer = _OPEN_SEND.get()
    return outer is not None and not outer.call.is_guess and outer.step.source == current_origin().source
