"""A file's `2.0` fills an integer, unless its pydantic field or model asks for strictness."""

import json
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, NamedTuple, Optional

import pandas
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BeforeValidator, Field, Strict, StrictInt
from typing_extensions import TypedDict

import palm
from palm.payloads.codecs import json_codec_of
from palm.payloads.exported_json import review_row
from palm.payloads.values import BadPayload


def is_accepted(row: bytes, hint: Any) -> bool:
    """Decode a file's row as a server does."""
    codec = json_codec_of(hint)
    for payload in row, review_row(row, codec).corrected or row:
        try:
            codec.decode(payload)
        except BadPayload:
            continue
        return True
    return False


class Case(NamedTuple):
    """A hint, and a value with one `2.0`. `is_strict` is None if the nearest model around the number decides."""

    hint: Any
    value: Any
    is_strict: bool | None


NUMBERS = [
    Case(int, 2.0, None),
    Case(Annotated[int, Field(ge=0)], 2.0, None),
    Case(Annotated[int, Field(strict=False)], 2.0, False),
    Case(StrictInt, 2.0, True),
    Case(Annotated[int, Strict()], 2.0, True),
    Case(Annotated[int, Field(strict=True)], 2.0, True),
    Case(Annotated[int | None, Field(strict=True)], 2.0, True),
    Case(pydantic.conint(strict=True, ge=0), 2.0, True),
]


@st.composite
def wrapped(draw: st.DrawFn, inner: st.SearchStrategy[Case]) -> Case:
    hint, value, is_strict = draw(inner)
    # A strict neighbour that has a proper integer must not make the number strict.
    hints, record = {"number": hint, "other": draw(st.sampled_from([int, StrictInt]))}, {"number": value, "other": 1}
    match draw(st.sampled_from(["list", "optional", "dict", "tuple", "dataclass", "typed dict", "model", "strict"])):
        case "list":
            return Case(list[hint], [value], is_strict)
        case "optional":
            return Case(Optional[hint], value, is_strict)  # noqa: UP045  # not every hint supports `|`
        case "dict":
            return Case(dict[str, hint], {"key": value}, is_strict)
        case "tuple":
            return Case(tuple[str, hint], ["text", value], is_strict)
        case "dataclass":
            return Case(make_dataclass("Record", hints.items()), record, is_strict)
        case "typed dict":
            return Case(TypedDict("Record", hints), record, is_strict)
        case kind:
            fields = {name: (field, ...) for name, field in hints.items()}
            model = pydantic.create_model("Model", __config__={"strict": kind == "strict"}, **fields)
            return Case(model, record, kind == "strict" if is_strict is None else is_strict)


def nested(depth: int) -> st.SearchStrategy[Case]:
    return wrapped(nested(depth - 1)) if depth else st.sampled_from(NUMBERS)


@given(st.integers(0, 3).flatmap(nested))
def test_whole_float_is_refused_exactly_if_its_place_is_strict(case):
    row = json.dumps(case.value).encode()
    assert is_accepted(row.replace(b"2.0", b"2"), case.hint)
    assert is_accepted(row, case.hint) == (not case.is_strict)


def test_validator_that_needs_an_int_still_gets_one_beside_a_strict_field():
    class Row(pydantic.BaseModel):
        id: StrictInt
        count: Annotated[int, BeforeValidator(lambda count: int(str(count)))]

    assert is_accepted(b'{"id": 1, "count": 2.0}', Row)
    assert not is_accepted(b'{"id": 1.0, "count": 2.0}', Row)


class StrictField(pydantic.BaseModel):
    cents: StrictInt
    count: int


class StrictModel(pydantic.BaseModel, strict=True):
    cents: int
    count: int = Field(strict=False)


@dataclass
class StrictRecord:
    cents: Annotated[int, Strict()]
    count: int


class StrictDict(TypedDict):
    cents: StrictInt
    count: int


class Feed(palm.RegisteredServer):
    def field(self, row: StrictField) -> int:
        return row.count

    def model(self, row: StrictModel) -> int:
        return row.count

    def record(self, row: StrictRecord) -> int:
        return row.count

    def typed_dict(self, row: StrictDict) -> int:
        return row["count"]

    @palm.function(batch=4)
    def batched(self, rows: list[StrictField]) -> list[int]:
        return [row.count for row in rows]

    @palm.function(process=True)
    def in_child(self, row: StrictField) -> int:
        return row.count

    @palm.rpc
    def by_name(self, count: int, cents: StrictInt) -> int:
        return count

    @palm.rpc
    def by_default(self, cents: int = Field(strict=True), count: int = Field(ge=0)) -> int:
        return count


FUNCTIONS = ["field", "model", "record", "typed_dict", "batched", "in_child", "by_name", "by_default"]
WRITERS = {
    "jsonl": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    "json": lambda frame, path: path.write_text(frame.to_json(orient="records")[1:-1]),
    "parquet": lambda frame, path: frame.to_parquet(path),
}


@pytest.mark.parametrize("direct", [False, True, "shipped"])
@pytest.mark.parametrize("suffix", WRITERS)
def test_job_refuses_a_float_only_for_its_strict_field(sim, suffix, direct):
    (folder := sim.folder / "in").mkdir()
    for name, cents in ("good", 250), ("bad", 2.0):
        WRITERS[suffix](pandas.DataFrame([{"cents": cents, "count": 3.0}]), folder / f"{name}.{suffix}")
    sim.serve(Feed, allow_files=[sim.folder])
    client = sim.client()
    for function in FUNCTIONS:
        out = sim.folder / function
        into = palm.Files(out / "{id}.jsonl")
        [failure] = client.run(
            function, palm.Files(folder), f"feed.{function}", into=into, direct=direct, max_failures=None
        ).failures()
        assert b'"cents":2.0' in failure.payload and "cents" in str(failure.error), function
        assert [file.read_text() for file in out.iterdir()] == ["3\n"], function
