"""Parses the probability distributions in scenario files, which are either a constant such as `4ms` or a mapping such
as `{uniform: {low: 1ms, high: 5ms}}`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Callable, Mapping

from palm.errors import BadRequest
from palm.scenario import units
from palm.scenario.files import lines_at
from palm.scenario.forms import DURATION, SIZE, TEXT, D, FieldKey, Form, choice, list_of, parse_block, schema_of, whole
from palm.scenario.yaml_strict import Node, Text, YamlMapping, at
from palm.sim.draws import Distribution, Empirical, Fixed, LogNormal, Mix, Normal, Uniform

SAMPLES_MAX = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class _Span:
    low: Annotated[int, FieldKey("low", DURATION)]
    high: Annotated[int, FieldKey("high", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Bell:
    mean: Annotated[int, FieldKey("mean", DURATION)]
    deviation: Annotated[int, FieldKey("deviation", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Quantiles:
    p50: Annotated[int, FieldKey("p50", DURATION)]
    p99: Annotated[int, FieldKey("p99", DURATION)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Weight:
    weight: Annotated[int, FieldKey("weight", whole(1, 1_000_000))]


@dataclass(frozen=True, slots=True, kw_only=True)
class _SizeSpan:
    low: Annotated[int, FieldKey("low", SIZE)]
    high: Annotated[int, FieldKey("high", SIZE)]


def check_quantiles(node: Node, p50_ns: int | None, p99_ns: int | None) -> None:
    """Raise ScenarioError if the given 99th percentile is smaller than the given median."""
    if p50_ns is not None and p99_ns is not None and p99_ns < p50_ns:
        at(node, "p99").refuse(f"p99 to be at least p50 ({units.show_duration(p50_ns)})")


def _made(shape: type[D], what: str, make: Callable[[D], Distribution]) -> Form[Distribution]:
    expected = f"the keys of {what}"

    def read(node: Node) -> Distribution:
        values = parse_block(node, shape, what=what)
        if isinstance(values, _Quantiles):
            check_quantiles(node, values.p50, values.p99)
        try:
            return make(values)
        except BadRequest as error:
            node.place.refuse(str(error))

    return Form(expected, read, lambda: schema_of(shape))


def _part(node: Node) -> tuple[float, Distribution]:
    if not isinstance(node, YamlMapping) or "weight" not in node.entries:
        node.refuse("a part of a mix: its weight and one distribution, as {weight: 9, fixed: 1ms}")
    weight = parse_block(YamlMapping({"weight": node.entries["weight"]}, node.place), _Weight, what="part")
    rest = {name: value for name, value in node.entries.items() if name != "weight"}
    return float(weight.weight), DELAY.read(YamlMapping(rest, node.place))


def _mix(node: Node) -> Distribution:
    return Mix(list_of(Form("a part of a mix", _part), least=1).read(node))


def _empirical(node: Node) -> Distribution:
    """Parse measured times, given as a list or as the name of a file with one time per line."""
    if not isinstance(node, Text):
        return Empirical.of(list_of(DURATION, least=1).read(node))
    lines = {
        number: text for number, line in enumerate(lines_at(node), 1) if (text := line.decode(errors="replace").strip())
    }
    if not 1 <= len(lines) <= SAMPLES_MAX:
        node.refuse(f"a file of 1 to {SAMPLES_MAX} times, one per line", f" ({len(lines)} lines)")
    samples = []
    for number, text in lines.items():
        try:
            samples.append(units.duration_ns(text))
        except ValueError as error:
            node.refuse(f"{DURATION.expected} in each line", f" (its line {number}: {error})")
    return Empirical.of(samples)


def _part_schema() -> Mapping[str, Any]:
    """Return the JSON Schema of one component of a mixture distribution, which consists of a weight and a
    distribution.
    """
    kinds = {name: dict(form.schema()) for name, form in KINDS.items()}
    shape = {"type": "object", "properties": {**schema_of(_Weight)["properties"], **kinds}, "required": ["weight"]}
    return {**shape, "additionalProperties": False, "minProperties": 2, "maxProperties": 2}


def _mix_schema() -> Mapping[str, Any]:
    return {"type": "array", "items": {"$ref": "#/$defs/part"}, "minItems": 1}


def _empirical_schema() -> Mapping[str, Any]:
    return {"anyOf": [dict(TEXT.schema()), dict(list_of(DURATION, least=1).schema())]}


KINDS: Mapping[str, Form[Distribution]] = {
    "fixed": Form(DURATION.expected, lambda node: Fixed(DURATION.read(node)), DURATION.schema),
    "uniform": _made(_Span, "uniform", lambda of: Uniform(of.low, of.high)),
    "normal": _made(_Bell, "normal", lambda of: Normal(of.mean, of.deviation)),
    "lognormal": _made(_Quantiles, "lognormal", lambda of: LogNormal(of.p50, of.p99)),
    "mix": Form("a list of parts, each with its weight", _mix, _mix_schema),
    "empirical": Form("a list of times, or a file of them", _empirical, _empirical_schema),
}

_DELAY: Form[Distribution] = choice("a distribution of times", KINDS, bare="fixed")
DELAY = Form(_DELAY.expected, _DELAY.read, lambda: {"$ref": "#/$defs/delay"})

SIZES: Form[Distribution] = choice(
    "a distribution of sizes",
    {
        "fixed": Form(SIZE.expected, lambda node: Fixed(SIZE.read(node)), SIZE.schema),
        "uniform": _made(_SizeSpan, "uniform", lambda of: Uniform(of.low, of.high)),
    },
    bare="fixed",
)
"""Distributions of sizes, in bytes."""


def shared_schemas() -> Mapping[str, Any]:
    """Return the JSON Schema definitions that the schemas of distributions refer to."""
    return {"delay": dict(_DELAY.schema()), "part": _part_schema()}


def written(shape: Distribution, time: Callable[[int], str] = units.show_duration) -> str:
    """Format a distribution as scenario file text that parses back to the same value. The function `time` is used to
    format each duration.
    """
    match shape:
        case Fixed(value=value):
            return time(value)
        case Uniform(low=low, high=high):
            return f"{{uniform: {{low: {time(low)}, high: {time(high)}}}}}"
        case Normal(mean=mean, deviation=deviation):
            return f"{{normal: {{mean: {time(mean)}, deviation: {time(deviation)}}}}}"
        case LogNormal(p50=p50, p99=p99):
            return f"{{lognormal: {{p50: {time(p50)}, p99: {time(p99)}}}}}"
        case Empirical(samples=samples):
            return f"{{empirical: [{', '.join(map(time, samples))}]}}"
        case Mix(parts=parts):
            # Weights in a file must be integers.
            scale = 1.0 if all(weight == int(weight) for weight, _ in parts) else 100_000 / sum(one for one, _ in parts)
            shapes = (
                f"{{fixed: {time(part.value)}}}" if isinstance(part, Fixed) else written(part, time)
                for _, part in parts
            )
            each = (
                f"{{weight: {max(1, round(weight * scale))}, {shape[1:]}"
                for (weight, _), shape in zip(parts, shapes, strict=True)
            )
            return f"{{mix: [{', '.join(each)}]}}"
    raise ValueError(f"{type(shape).__name__} cannot be written to a scenario")
