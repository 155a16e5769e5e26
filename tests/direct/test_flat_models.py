"""Flat pydantic results reach a Parquet folder without JSON, and the folder is the same as with it."""

import enum
import math
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Annotated, Literal
from uuid import UUID

import pyarrow.parquet
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field

import palm
from palm import Files
from palm.direct.worker import flat_functions, outputs
from palm.direct.worker.block_size import BlockSize
from palm.payloads.pydantic.flat_models import model_fields
from tests.direct.fast_path import take_fast_path
from tests.support.examples import seeds


class Colour(enum.Enum):
    RED = "red"


class Text(str):
    pass


MOMENT = datetime(2024, 2, 29, 1, 2, 3, 400000)
VALUES = [
    (bool, [True, False]),
    (int, [0, -7, 2**63 - 1, 2**70]),
    (float, [0.1, -0.0, 3, 1e300, math.nan]),
    (str, ["", 'é\n"', "2024-01-01", "\ud800", Text("a")]),
    (date, [date(2024, 2, 29), date.min]),
    (datetime, [MOMENT, MOMENT.replace(microsecond=0)]),
    (datetime, [MOMENT.replace(tzinfo=UTC), MOMENT.replace(tzinfo=timezone(timedelta(hours=2))), MOMENT]),
    (time, [time(1, 2, 3, 400), time(0, tzinfo=UTC)]),
    (timedelta, [timedelta(hours=1), timedelta(microseconds=-1), timedelta(days=800)]),
    (Decimal, [Decimal("1.50"), Decimal("1E+3"), Decimal("1e-30"), Decimal("NaN")]),
    (Annotated[Decimal, Field(max_digits=5, decimal_places=2)], [Decimal("1.5"), Decimal("12345.678")]),
    (Annotated[int, Field(ge=0)], [1, -1]),
    (UUID, [UUID(int=5)]),
    (Colour, [Colour.RED]),
    (Literal["a", "b"], ["a", "b", "c"]),
    (list[int], [[], [1, 2], [1, "2"], list(range(40))]),
    (list[timedelta], [[timedelta(minutes=90)]]),
    (str | None, [None, "a"]),
    (datetime | None, [None, MOMENT]),
]
"""Hints, each with values that suit it or nearly do. The first is ordinary."""

MISFITS = [None, "text", 1, True, 1.5, b"\xff", MOMENT, [None], {"a": 1}]


class Row(BaseModel):
    index: int


def random_results(random):
    """Return a model, and for each row the results that the function gives."""
    chosen = dict(zip(["a", "class", "record"], random.sample(VALUES, 3), strict=True))
    fields = {name: (hint, random.choice([..., values[0]])) for name, (hint, values) in chosen.items()}
    config = random.choice([{}, {"strict": True}, {"extra": "forbid", "str_to_upper": True}])
    model = pydantic.create_model("Result", __config__=config, **fields)
    subclass = pydantic.create_model("Larger", __base__=model, more=(int, 1))
    odd_share = random.choice([0, 0.1, 0.4])

    def result():
        values = {name: random.choice(values) for name, (_, values) in chosen.items()}
        if random.random() >= odd_share:
            return model.model_construct(**values)
        name = random.choice(list(values))
        others = {other: value for other, value in values.items() if other != name}
        return random.choice(
            [
                model.model_construct(**others, **{name: random.choice(MISFITS)}),
                model.model_construct(**others),
                model.model_construct(**values).model_copy(update={"unknown": 1}),
                subclass.model_construct(**values),
                values,
                None,
            ]
        )

    return model, [[result() for _ in range(random.randint(1, 3))] for _ in range(12)]


def server_for(model, results):
    class Shop(palm.RegisteredServer):
        def returns(self, row: Row) -> model:
            return results[row.index][0]

        def may_return(self, row: Row) -> model | None:
            return results[row.index][0]

        def yields(self, row: Row) -> Iterator[model]:
            yield from results[row.index]

        @palm.rpc
        def rpc(self, index: int) -> model:
            return results[index][0]

    return Shop


def run_job(sim, name, route, suffix):
    """Return a job's rows with their types, and its failures."""
    into = Files(sim.folder / name / f"{{id}}.{suffix}")
    run = sim.client().run(name, Files(sim.folder / "in.csv"), route, into=into, direct=True, max_failures=None)
    contents = []
    for path in sorted((sim.folder / name).rglob(f"*.{suffix}")):
        if suffix == "parquet":
            table = pyarrow.parquet.ParquetFile(path).read()
            contents += [f"{table.schema.types} {row}" for row in table.to_pylist()]
        else:
            contents += path.read_bytes().splitlines()
    return contents + [str(failure.error).replace(name, "") for failure in run.failures()]


@pytest.mark.model
@pytest.mark.parametrize("seed", seeds(60, in_ci=4))
def test_flat_models_give_the_same_files_and_failures_as_their_json(sim, monkeypatch, seed):
    random = Random(seed)
    take_fast_path(monkeypatch)
    batch_rows = random.choice([1, 8192])
    block_rows = random.choice([1, 5, 100])  # it would follow the speed, and the first batch can decide a column's type
    monkeypatch.setattr(BlockSize, "next_rows", lambda self, max_rows: block_rows)
    (sim.folder / "in.csv").write_text("index\n" + "\n".join(map(str, range(12))) + "\nnone\n")
    for number in range(3):
        model, results = random_results(random)
        assert model_fields(model)
        sim.serve(server_for(model, results), name=f"shop{number}", allow_files=[sim.folder], service_s=0)
        route = f"shop{number}." + random.choice(["returns", "may_return", "yields", "rpc"])
        suffix = random.choice(["parquet"] * 4 + ["jsonl", "csv"])
        # The flat path reads the arguments of `rpc` by column, in blocks of another size.
        monkeypatch.setattr(outputs, "BATCH_ROWS", 8192 if route.endswith("rpc") else batch_rows)

        outcome = run_job(sim, f"flat-{number}", route, suffix)
        with monkeypatch.context() as patch:
            patch.setattr(flat_functions, "model_fields", lambda hint: {})
            assert outcome == run_job(sim, f"json-{number}", route, suffix)


class Tidy(BaseModel):
    name: str

    @pydantic.field_validator("name")
    @classmethod
    def note_mode(cls, name, info):
        return f"{name} {info.mode}"


class Score(BaseModel):
    name: str
    points: float = 0


def test_results_skip_json_but_payloads_are_validated_from_it(sim, monkeypatch):
    class Shop(palm.RegisteredServer):
        def score(self, tidy: Tidy) -> Score:
            return Score(name=tidy.name)

    take_fast_path(monkeypatch)
    monkeypatch.delattr(outputs.Outputs, "_write_encoded")
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text("name\nAda\n")
    run_job(sim, "out", "shop.score", "parquet")
    assert pyarrow.parquet.read_table(sim.folder / "out").to_pylist() == [{"name": "Ada json", "points": 0}]


@pytest.mark.parametrize("function", ["returns", "yields"])
def test_columns_have_the_order_in_which_the_fields_were_assigned(sim, monkeypatch, function):
    score = Score.model_construct(points=1.5)
    score.name = "Ada"
    take_fast_path(monkeypatch)
    sim.serve(server_for(Score, [[score]]), name="shop", allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text("index\n0\n")
    run_job(sim, "out", f"shop.{function}", "parquet")
    assert pyarrow.parquet.read_table(sim.folder / "out").column_names == ["points", "name"]


class Computed(Score):
    @pydantic.computed_field
    def double(self) -> float:
        return 2 * self.points


class Serialized(Score):
    @pydantic.field_serializer("name")
    def hide(self, name):
        return "hidden"


class Replaced(Score):
    @pydantic.model_serializer
    def only_name(self):
        return {"name": self.name}


def with_field(hint, default=..., **config):
    return pydantic.create_model("Model", __config__=ConfigDict(**config), value=(hint, default))


@pytest.mark.parametrize(
    "model",
    [
        *(Computed, Serialized, Replaced, pydantic.RootModel[int], with_field(Score)),
        *(with_field(int, Field(alias="other")), with_field(int, Field(exclude=True))),
        *(with_field(int, Field(validation_alias="other")), with_field(int, Field(serialization_alias="other"))),
        *(with_field(Annotated[int, pydantic.PlainSerializer(str)]), with_field(pydantic.Json[int])),
        *(with_field(pydantic.Base64Str), with_field(pydantic.SecretStr), with_field(pydantic.SerializeAsAny[int])),
        *(with_field(int, extra="allow"), with_field(int, revalidate_instances="always")),
        *(with_field(int, alias_generator=str.upper), with_field(timedelta, ser_json_timedelta="float")),
    ],
)
def test_model_that_changes_its_json_is_not_flat(model):
    assert model_fields(Score) and not model_fields(model)
