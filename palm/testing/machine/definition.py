"""Reads the attributes of a user's `ModelMachine`, and reports a mistake in them before it can fail the server."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from datetime import timedelta
from math import inf
from typing import Any

from hypothesis.strategies import SearchStrategy

from palm.errors import BadRequest, did_you_mean
from palm.messaging.remote import RemoteMethod, inspect_method
from palm.payloads.codecs import encode_value, form_of_value
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.runtime.user_code.declarations.signatures import default_name
from palm.scenario.fault_names import as_action, as_fault
from palm.testing.machine.allowed_errors import AllowedErrors
from palm.testing.machine.clock import Clock
from palm.testing.machine.earlier_results import references
from palm.testing.machine.history import Call, arguments_of, describe
from palm.testing.machine.model import Model, check_model, parameters_of_model

FAULTS = ("kill", "pause", "delay", "refuse", "lose-reply", "cut", "jump-clock", "cut-service")
MAX_DURATION = timedelta(days=3_660)
"""An example has several waits, and the simulator's time ends after 292 years."""


class Definition:
    """The validated attributes of a machine. Raises `BadRequest` for a wrong one.

    Attributes:
        clock: The durations and the tolerance, or None if the machine has no `palm_durations`.
    """

    def __init__(self, machine: Any) -> None:  # the class may lack any attribute
        self._name = machine.__name__
        for attribute in ("server", "model"):
            if not inspect.isclass(getattr(machine, attribute, None)):
                raise BadRequest(f"{self._name}.{attribute} must be a class; to pass arguments, define a subclass")
        calls = getattr(machine, "calls", None)
        if not (
            isinstance(calls, Mapping) and calls and all(isinstance(one, SearchStrategy) for one in calls.values())
        ):
            raise BadRequest(f"{self._name}.calls must map each function's name to a strategy, such as st.just({{}})")
        self.server_name = default_name(machine.server.__name__)
        self._functions = {name: self._find_function(machine.server, name) for name in calls}
        check_model(machine.model, calls)
        self._read_names("faults", machine.faults, dict.fromkeys([*FAULTS, *map(as_action, FAULTS)]))
        self.repeats = self._read_names("repeats", machine.repeats, calls)
        self._delayed = machine.palm_delayed
        self._model_class = machine.model
        self.clock = self._read_clock(machine)
        self._timed: list[str] = list(filter(self._takes_now, calls))
        self._allowed_errors = AllowedErrors(machine)

    def new_model(self) -> Model:
        return Model(self._model_class, self._timed if self.clock else ())

    def function_without_clock(self, without_field_now: Collection[str]) -> str | None:
        """Return a function whose method in the model takes a `now` that neither a clock nor its payloads provide."""
        for name in () if self.clock else self._timed:
            if name in without_field_now or not self._may_have_field_now(name):
                return name
        return None

    def call(self, client: int, name: str, payload: object) -> Call:
        """Return a call that has not been made yet. Raises `BadRequest` if the server would refuse its payload."""
        call = self.unchecked_call(client, name, payload)
        if self.clock and "now" in arguments_of(payload):
            raise self._conflict_of_now(f"calls[{name!r}] generated a payload with the field `now`")
        if sources := [reference.function for reference in references(payload)]:
            self._read_names(f"calls[{name!r}]", sources, self._functions)
        else:
            self.check_payload(call)
        return call

    def unchecked_call(self, client: int, name: str, payload: object) -> Call:
        return Call(client, self._functions[name], payload, instance=client, generated=payload)

    def check_payload(self, call: Call) -> None:
        name, payload = call.function.name, call.payload
        try:
            if call.is_rpc and not isinstance(payload, Mapping):
                raise TypeError("an rpc function needs a dict of arguments, as from st.fixed_dictionaries")
            if not call.is_rpc and call.function.signature.payload.required is str and not isinstance(payload, str):
                raise TypeError("the function has no @palm.rpc, so it takes one string and would get this as JSON text")
            encoded = encode_value(payload)
            call.function.check_payload(encoded, form_of_value(payload, encoded))
        except (TypeError, ValueError) as error:
            raise BadRequest(f"{self._name}.calls[{name!r}] generated {describe(payload)}, but {error}") from error

    def allows_error(self, call: Call) -> bool:
        """Whether `may_raise` allows the exception of a call that has failed."""
        assert call.error is not None, "the call has failed"
        return self._allowed_errors.allows(call.error, call.runs[-1] if call.runs else None)

    def check_services(self, services: Collection[str]) -> None:
        if not services:
            raise BadRequest(f"{self._name}.faults has cut-service, but palm_setup has not declared any service")

    def delayed_servers(self, servers: Collection[str]) -> set[str]:
        """Return the names of all the running servers, or those in `palm_delayed`, which must be among them."""
        return set(servers) if self._delayed is None else self._read_names("palm_delayed", self._delayed, servers)

    def _read_clock(self, machine: Any) -> Clock | None:
        durations = machine.palm_durations
        if not isinstance(durations, Collection) or isinstance(durations, str | bytes):
            raise BadRequest(f"{self._name}.palm_durations must be a list, as in [30] or [timedelta(days=30)]")
        if not durations:
            return None
        if "jump-clock" in map(as_fault, machine.faults):
            raise BadRequest(
                f"{self._name} has both palm_durations and the fault jump-clock. A model has one `now`, but after a "
                "jump the instances and services disagree about the time, so test jumps in a machine without durations"
            )
        durations_s = {self._read_seconds("palm_durations", duration) for duration in durations}
        return Clock(tuple(sorted(durations_s)), self._read_seconds("palm_tolerance_s", machine.palm_tolerance_s))

    def _read_seconds(self, attribute: str, value: object) -> float:
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds < inf:
            raise BadRequest(f"{self._name}.{attribute} has {value!r}, but needs positive seconds or a timedelta")
        if seconds > MAX_DURATION.total_seconds():
            raise BadRequest(f"{self._name}.{attribute} has {value!r}, but the limit is {MAX_DURATION.days:,} days")
        return seconds

    def _takes_now(self, name: str) -> bool:
        parameters = parameters_of_model(self._model_class, name)
        if parameters[:1] == ["now"] and not self.unchecked_call(0, name, None).is_rpc:
            if self.clock is None:
                return False
            raise self._conflict_of_now(f"model has the method {name}, which gets its payload in the parameter `now`")
        return "now" in parameters

    def _may_have_field_now(self, name: str) -> bool:
        call = self.unchecked_call(0, name, None)
        parameters = lazy_signature(call.function.signature.receiver).parameters.values() if call.is_rpc else ()
        return any(one.name == "now" or one.kind is one.VAR_KEYWORD for one in parameters)

    def _conflict_of_now(self, finding: str) -> BadRequest:
        return BadRequest(
            f"{self._name}.{finding}. That conflicts with the `now` in which palm_durations passes the time to the "
            "model, so give the payload's value another name"
        )

    def _find_function(self, server: type, name: str) -> RemoteMethod:
        public = [other for other, _ in inspect.getmembers(server, callable) if not other.startswith("_")]
        if name not in public:
            raise BadRequest(
                f"{self._name}.calls has {name!r}, but {server.__name__} has no such function"
                f"{did_you_mean(str(name), public)}"
            )
        function = inspect_method(getattr(server, name))
        if function.signature.streams:
            raise BadRequest(f"{self._name}.calls has {name!r}, which streams its results, but a call has one answer")
        return function

    def _read_names(self, attribute: str, names: Collection[str], known: Collection[str]) -> set[str]:
        if isinstance(names, str):
            raise BadRequest(f"{self._name}.{attribute} must be a set of names, as in {{{names!r}}}")
        for name in names:
            if name not in known:
                raise BadRequest(
                    f"{self._name}.{attribute} has the unknown name {name!r}{did_you_mean(str(name), known)}; choose "
                    f"from {', '.join(known)}"
                )
        return set(names)
