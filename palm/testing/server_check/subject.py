"""`Subject`: the server under check, and the functions of it that can be called."""

from __future__ import annotations

from collections.abc import Sequence

from palm.core.kinds import kind_of
from palm.errors import BadRequest, did_you_mean
from palm.payloads.codecs import is_json
from palm.runtime.user_code.declarations.functions import default_function_names
from palm.runtime.user_code.declarations.options import is_async_def, options_of
from palm.runtime.user_code.declarations.signatures import signature_of
from palm.runtime.user_code.declarations.type_hints import parameters_of
from palm.testing.project.setup_function import Setup
from palm.testing.server_check.calls import Call
from palm.testing.server_check.headers import Headers, Results, resolve_header, results_needed_by

LIVE_REASON = "it has live=True, and is skipped because it may never end: test it with @explore"


class Subject:
    """A server class, its name, and the user's set-up function. Raises BadRequest for servers that take no calls."""

    def __init__(self, server: object, name: str, functions: Sequence[str], setup: Setup | None) -> None:
        if not isinstance(server, type):
            raise BadRequest("the server is made by a factory function: name its class, as in server.py:Shop")
        blank: object = object.__new__(server)  # the constructor may run only in the simulator
        kind = kind_of(blank)
        if kind.reduces or kind.stateful or kind.is_sink:
            raise BadRequest(f"{server.__name__} is a {kind.name}, which takes no single calls: test it with @explore")
        hooks = {hook: getattr(blank, hook) for hook in kind.hooks if hasattr(blank, hook)}
        self.server, self.name, self.setup = server, name, setup
        self.headers: Headers = ()
        """The headers that all calls have in common."""
        served = functions or default_function_names(blank)
        self.live = [function for function in served if options_of(getattr(blank, function)).live]
        """The functions with `live=True`, which are served but never called, because they may not end."""
        self.signatures = {
            function: signature_of(getattr(blank, function), hooks, names_branches=kind.names_branches)
            for function in served
            if function not in self.live
        }
        self.parameters = {
            function: parameters_of(signature.receiver, function)
            for function, signature in self.signatures.items()
            if options_of(signature.receiver).rpc
        }
        """The named parameters of each `rpc` function. The other functions take one payload."""

    def require_function(self, function: str) -> None:
        if function in self.live:
            raise BadRequest(f"cannot check {function!r}: {LIVE_REASON}")
        if function not in self.signatures:
            raise BadRequest(
                f"{self.server.__name__} has no function {function!r}{did_you_mean(function, self.signatures)}; "
                f"it has {', '.join(self.signatures)}"
            )

    def has_task(self, name: str) -> bool:
        """Whether a task, named by its route or its Django name, is one of the functions."""
        owner, _, function = name.rpartition(".")
        return owner in (self.name, self.server.__module__) and function in self.signatures

    def overlaps_calls(self, function: str) -> bool:
        """Whether one process can run other calls during a call of the function."""
        receiver = self.signatures[function].receiver
        options = options_of(receiver)
        return not options.process and (is_async_def(receiver) or (options.concurrency or 1) > 1)

    def takes_json(self, function: str) -> bool:
        return function in self.parameters or is_json(*self.signatures[function].payload)

    def common_headers(self, results: Results) -> dict[str, str]:
        """Return the headers that can be sent after some calls. A login goes without the token that it will return."""
        known = [(name, value) for name, value in self.headers if results_needed_by(value) <= len(results)]
        return {name: resolve_header(value, results) for name, value in known}

    def encode(self, call: Call) -> bytes:
        """Return the bytes to send. A function that takes text or bytes gets a string without its quotes."""
        is_text = isinstance(call.payload, str) and not self.takes_json(call.function)
        return str(call.payload if is_text else call.text).encode()
