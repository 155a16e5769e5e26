"""Parses a scenario's `cpu` blocks, which give the CPU time used by user code and PALM's own overhead per network frame
and per message.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from palm.scenario.distributions import DELAY
from palm.scenario.forms import DURATION, FieldKey, Form, parse_block, schema_of
from palm.sim.draws import ZERO, Distribution
from palm.sim.processor import Costs


@dataclass(frozen=True, slots=True, kw_only=True)
class _ClientCpu:
    """PALM's CPU overhead in a client."""

    frame: Annotated[int, FieldKey("frame", DURATION)] = 0
    message: Annotated[int, FieldKey("message", DURATION)] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Cpu:
    """The CPU costs of a simulated server.

    The key `handling` is the CPU time that user code needs for each message, in addition to the time set by the
    server's `service` key. The keys `handover`, `frame` and `message` are PALM's own overhead per call of user code,
    per network frame, and per message in a frame.
    """

    handling: Annotated[Distribution, FieldKey("handling", DELAY)] = ZERO
    handover: Annotated[int, FieldKey("handover", DURATION)] = 0
    frame: Annotated[int, FieldKey("frame", DURATION)] = 0
    message: Annotated[int, FieldKey("message", DURATION)] = 0


def _form(shape: type[_Cpu] | type[_ClientCpu], example: str) -> Form[Costs]:
    expected = f"processor time, as {example}"

    return Form(
        expected,
        lambda node: _costs(parse_block(node, shape, what="cpu")),
        lambda: {**schema_of(shape), "description": expected},
    )


def _costs(said: _Cpu | _ClientCpu) -> Costs:
    if isinstance(said, _Cpu):
        return Costs(handling=said.handling, handover=said.handover, frame=said.frame, message=said.message)
    return Costs(frame=said.frame, message=said.message)


CPU = _form(_Cpu, "{handling: 2ms, handover: 50us, frame: 40us, message: 3us}")
CLIENT_CPU = _form(_ClientCpu, "{frame: 40us, message: 3us}")
