"""CSV cells are converted to the types that the route's first function expects."""

import json
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any, Literal

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm import Files, RegisteredServer
from palm.core.route import parse_route
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import Field, FunctionColumns
from palm.testing import Simulation
from tests.connectors.rehashed_rows import Colour
from tests.connectors.test_reading_files import read

SALES = "order,amount,code,paid,day,size\n007,2.5,007,true,2026-01-02,1\n8,,x,0,,2\n9,abc,y,1,,1\n"


@dataclass
class Sale:
    order: int
    amount: float | None
    code: str
    paid: bool
    day: date | None
    size: Literal[1, 2]
    not_in_the_file: int = 0


class Answer(pydantic.BaseModel):
    agreed: bool
    count: int
    age: int | None = 5
    price: float = 0

    @pydantic.field_validator("price", mode="before")
    @classmethod
    def parse_german(cls, text: str) -> str:
        return text.replace(".", "").replace(",", ".")


@dataclass
class Order:
    customer: str
    note: str | None
    quantity: int = 1


class Totals(palm.KeyedServer):
    def key(self, order: Order) -> str:
        return order.customer

    def add(self, total: int | None, order: Order) -> tuple[int, None]:
        return (total or 0) + order.quantity, None


class Shop(RegisteredServer):
    def sale(self, sale: Sale) -> list[Any]:
        return [sale.order, sale.amount, sale.code, sale.paid, sale.day and sale.day.day, sale.size]

    @palm.rpc
    def double(self, count: int) -> int:
        return 2 * count

    def answer(self, answer: Answer) -> list[Any]:
        return [answer.agreed, answer.count, answer.age, answer.price]

    def order(self, order: Order) -> list[Any]:
        return [order.note, order.quantity]

    def untyped(self, row: dict[str, Any]) -> dict[str, Any]:
        return row


def outcomes_for(sim: Simulation, path: Path, content: str, function: str, **options: Any) -> list[Any]:
    """Run a function on the rows of a CSV file, and return each row's result or error message."""
    path.write_text(content)
    sim.serve(Shop, name="shop")
    run = sim.client().run(
        "job", Files(path, **options), f"shop.{function}", returns=list | dict | int, max_failures=None
    )
    return [str(outcome.error) if outcome.error else outcome.results[0] for outcome in run.outcomes()]


def test_dataclass_fields_get_their_types(sim: Simulation, tmp_path: Path) -> None:
    assert outcomes_for(sim, tmp_path / "a.csv", SALES, "sale") == [
        [7, 2.5, "007", True, 2, 1],
        [8, None, "x", False, None, 2],
        "a.csv, line 4: 'abc' in column 'amount' is not a valid float",
    ]


@pytest.mark.parametrize(
    ("function", "content", "expected"),
    [
        ("double", "count\n21\n", 42),
        ("answer", "Agreed;count;age;price\nyes;3;;1.234,5\n", [True, 3, None, 1234.5]),
        ("order", "customer,note,quantity\na,,\n", [None, 1]),
        ("order", 'customer,note,quantity\na,"",2\n', ["", 2]),
        ("untyped", "count\n007\n", {"count": "007"}),
    ],
)
def test_rpc_pydantic_and_untyped_functions_get_suitable_cells(
    sim: Simulation, tmp_path: Path, function: str, content: str, expected: Any
) -> None:
    assert outcomes_for(sim, tmp_path / "a.csv", content, function) == [expected]


def test_a_keyed_server_gets_the_types_of_its_event(sim: Simulation, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("customer,note,quantity\na,,100\nb,,5\na,,20\n")
    sim.serve(Totals, name="totals")
    run = sim.client().run("job", Files(tmp_path / "a.csv"), "totals.add")
    assert dict(run.stream.states(returns=int)) == {"a": 120, "b": 5}


def test_explicit_types_override_the_hint(sim: Simulation, tmp_path: Path) -> None:
    [error] = outcomes_for(sim, tmp_path / "a.csv", "count\n21\n", "double", types={"count": str})
    assert "got `str`" in error


def test_unknown_hints_give_a_warning_that_names_the_option(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "a.csv").write_text("count\n21\n")
    files = Files(tmp_path / "a.csv")
    files.open(
        JobContext("job", "token", open_journal(str(tmp_path / "journal.db")), types=JobTypes(parse_route("a.b")))
    )
    assert files.read(None).payloads == [b'{"count":"21"}']
    files.close()
    assert "pass types=" in caplog.text


def test_a_job_that_has_sent_strings_continues_with_types_in_a_file_that_has_grown(tmp_path: Path) -> None:
    """Release 0.3.0 sent strings to pydantic models, and a position has a checksum of the records that were sent."""
    (tmp_path / "a.csv").write_text("count\n1\n")
    position = read(Files(tmp_path / "a.csv"))[1]
    (tmp_path / "a.csv").write_text("count\n1\n2\n")
    files, types = (
        Files(tmp_path / "a.csv"),
        JobTypes(parse_route("a.b"), lambda _: FunctionColumns({"count": Field("int64")})),
    )
    files.open(JobContext("job", "token", open_journal(str(tmp_path / "journal.db")), types=types))
    assert read(files, position)[0] == [b'{"count":2}']


@given(st.lists(st.tuples(st.sampled_from(["red", "RED", "blue"]), st.sampled_from(["1", "", "1 000"])), min_size=1))
def test_enum_in_types_applies_to_every_row_alike(tmp_path_factory, rows) -> None:
    path = tmp_path_factory.mktemp("colours") / "a.csv"
    path.write_text("colour,count\n" + "".join(f"{colour},{count}\n" for colour, count in rows))
    source = Files(path, types={"colour": Colour, "count": int})
    records = source.read(None).payloads
    source.close()
    for (colour, _), record in zip(rows, records, strict=True):
        if colour == "blue":
            assert "'blue' in column 'colour' is not a valid Colour" in record.reason
        else:
            assert json.loads(record)["colour"] == "red"
