"""Parses a scenario's `cpu` blocks, which give the CPU time used by user code and PALM's own overhead per network frame
and per message.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Annotated

from palm.scenario.distributions import DELAY
from palm.scenario.parsers import DURATION, FieldKey, Parser, parse_block, schema_of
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
    server's `service` key. Three keys give PALM's own overhead: `handover` is the CPU time per call of user code,
    `frame` is the CPU time per network frame, and `message` is the CPU time per message in a frame.
    """

    handling: Annotated[Distribution, FieldKey("handling", DELAY)] = ZERO
    handover: Annotated[int, FieldKey("handover", DURATION)] = 0
    frame: Annotated[int, FieldKey("frame", DURATION)] = 0
    message: Annotated[int, FieldKey("message", DURATION)] = 0


def _cpu_parser(block_type: type[_Cpu] | type[_ClientCpu], example: str) -> Parser[Costs]:
    expected = f"CPU times such as {example}"

    return Parser(
        expected,
        lambda node: _to_costs(parse_block(node, block_type, description="cpu")),
        lambda: {**schema_of(block_type), "description": expected},
    )


def _to_costs(block: _Cpu | _ClientCpu) -> Costs:
    return Costs(**{field.name: getattr(block, field.name) for field in fields(block)})


CPU = _cpu_parser(_Cpu, "{handling: 2ms, handover: 50us, frame: 40us, message: 3us}")
CLIENT_CPU = _cpu_parser(_ClientCpu, "{frame: 40us, message: 3us}")
