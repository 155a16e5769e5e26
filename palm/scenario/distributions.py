"""Parses the probability distributions in scenario files, which are either a constant such as `4ms` or a mapping such
as `{uniform: {low: 1ms, high: 5ms}}`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Callable, Mapping

from palm.errors import BadRequest
from palm.scenario import units
from palm.scenario.files import lines_at
from palm.scenario.parsers import (
    DURATION,
    SIZE,
    TEXT,
    D,
    FieldKey,
    Parser,
    choice,
    integer,
    list_of,
    parse_block,
    schema_of,
)
from palm.scenario.yaml_strict import Node, Text, YamlMapping, node_at
from palm.sim.draws import Distribution, Empirical, Fixed, LogNormal, Mix, Normal, Uniform

SAMPLES_MAX = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class _UniformParameters:
    low: Annotated[int, FieldKey("low", DURATION)]
    high: Annotated[int, FieldKey("high", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _NormalParameters:
    mean: Annotated[int, FieldKey("mean", DURATION)]
    deviation: Annotated[int, FieldKey("deviation", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Quantiles:
    p50: Annotated[int, FieldKey("p50", DURATION)]
    p99: Annotated[int, FieldKey("p99", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Weight:
    weight: Annotated[int, FieldKey("weight", integer(1, 1_000_000))]


@dataclass(frozen=True, slots=True, kw_only=True)
class _SizeRange:
    low: Annotated[int, FieldKey("low", SIZE)]
    high: Annotated[int, FieldKey("high", SIZE)]


def check_quantiles(node: Node, p50_ns: int | None, p99_ns: int | None) -> None:
    """Raise ScenarioError if the given 99th percentile is smaller than the given median."""
    if p50_ns is not None and p99_ns is not None and p99_ns < p50_ns:
        node_at(node, "p99").reject(f"p99 to be at least p50 ({units.format_duration(p50_ns)})")


def _distribution_parser(block_type: type[D], name: str, make: Callable[[D], Distribution]) -> Parser[Distribution]:
    expected = f"the keys of {name}"

    def read(node: Node) -> Distribution:
        values = parse_block(node, block_type, description=name)
        if isinstance(values, _Quantiles):
            check_quantiles(node, values.p50, values.p99)
        try:
            return make(values)
        except BadRequest as error:
            node.position.reject(str(error))

    return Parser(expected, read, lambda: schema_of(block_type))


def _read_component(node: Node) -> tuple[float, Distribution]:
    if not isinstance(node, YamlMapping) or "weight" not in node.entries:
        node.reject("a component with a weight and one distribution, such as {weight: 9, fixed: 1ms}")
    weight = parse_block(YamlMapping({"weight": node.entries["weight"]}, node.position), _Weight, description="part")
    rest = {name: value for name, value in node.entries.items() if name != "weight"}
    return float(weight.weight), DELAY.read(YamlMapping(rest, node.position))


def _read_mix(node: Node) -> Distribution:
    return Mix(list_of(Parser("a component of a mix", _read_component), min_items=1).read(node))


def _read_empirical(node: Node) -> Distribution:
    """Parse measured times, given as a list or as the name of a file with one time per line."""
    if not isinstance(node, Text):
        return Empirical.of(list_of(DURATION, min_items=1).read(node))
    lines = {
        number: text for number, line in enumerate(lines_at(node), 1) if (text := line.decode(errors="replace").strip())
    }
    if not 1 <= len(lines) <= SAMPLES_MAX:
        node.reject(f"a file of 1 to {SAMPLES_MAX} times, one per line", f" ({len(lines)} lines)")
    samples = []
    for number, text in lines.items():
        try:
            samples.append(units.duration_ns(text))
        except ValueError as error:
            node.reject(f"{DURATION.expected} in each line", f" (line {number}: {error})")
    return Empirical.of(samples)


def _part_schema() -> Mapping[str, Any]:
    """Return the JSON Schema of one component of a mixture distribution, which consists of a weight and a
    distribution.
    """
    kinds = {name: dict(parser.schema()) for name, parser in KINDS.items()}
    schema = {"type": "object", "properties": {**schema_of(_Weight)["properties"], **kinds}, "required": ["weight"]}
    return {**schema, "additionalProperties": False, "minProperties": 2, "maxProperties": 2}


KINDS: Mapping[str, Parser[Distribution]] = {
    "fixed": Parser(DURATION.expected, lambda node: Fixed(DURATION.read(node)), DURATION.schema),
    "uniform": _distribution_parser(_UniformParameters, "uniform", lambda block: Uniform(block.low, block.high)),
    "normal": _distribution_parser(_NormalParameters, "normal", lambda block: Normal(block.mean, block.deviation)),
    "lognormal": _distribution_parser(_Quantiles, "lognormal", lambda block: LogNormal(block.p50, block.p99)),
    "mix": Parser(
        "a list of weighted components",
        _read_mix,
        lambda: {"type": "array", "items": {"$ref": "#/$defs/part"}, "minItems": 1},
    ),
    "empirical": Parser(
        "a list of times, or a file of them",
        _read_empirical,
        lambda: {"anyOf": [dict(TEXT.schema()), dict(list_of(DURATION, min_items=1).schema())]},
    ),
}

_DELAY: Parser[Distribution] = choice("a distribution of times", KINDS, bare="fixed")
DELAY = Parser(_DELAY.expected, _DELAY.read, lambda: {"$ref": "#/$defs/delay"})

SIZES: Parser[Distribution] = choice(
    "a distribution of sizes",
    {
        "fixed": Parser(SIZE.expected, lambda node: Fixed(SIZE.read(node)), SIZE.schema),
        "uniform": _distribution_parser(_SizeRange, "uniform", lambda block: Uniform(block.low, block.high)),
    },
    bare="fixed",
)
"""Distributions of sizes, in bytes."""


def shared_schemas() -> Mapping[str, Any]:
    """Return the shared JSON Schema definitions for probability distributions. The schema of each distribution refers
    to these definitions.
    """
    return {"delay": dict(_DELAY.schema()), "part": _part_schema()}


def format_distribution(distribution: Distribution, format_time: Callable[[int], str] = units.format_duration) -> str:
    """Format a distribution as scenario file text that parses back to the same value. The function `format_time` is
    used to format each duration.
    """
    match distribution:
        case Fixed(value=value):
            return format_time(value)
        case Uniform(low=low, high=high):
            return f"{{uniform: {{low: {format_time(low)}, high: {format_time(high)}}}}}"
        case Normal(mean=mean, deviation=deviation):
            return f"{{normal: {{mean: {format_time(mean)}, deviation: {format_time(deviation)}}}}}"
        case LogNormal(p50=p50, p99=p99):
            return f"{{lognormal: {{p50: {format_time(p50)}, p99: {format_time(p99)}}}}}"
        case Empirical(samples=samples):
            return f"{{empirical: [{', '.join(map(format_time, samples))}]}}"
        case Mix(parts=parts):
            # Weights in a file must be integers.
            scale = (
                1.0 if all(weight == int(weight) for weight, _ in parts) else 100_000 / sum(share for share, _ in parts)
            )
            shapes = (
                f"{{fixed: {format_time(part.value)}}}"
                if isinstance(part, Fixed)
                else format_distribution(part, format_time)
                for _, part in parts
            )
            components = (
                f"{{weight: {max(1, round(weight * scale))}, {distribution[1:]}"
                for (weight, _), distribution in zip(parts, shapes, strict=True)
            )
            return f"{{mix: [{', '.join(components)}]}}"
    raise ValueError(f"{type(distribution).__name__} cannot be written to a scenario")
