"""Rows keep their digits and their column types on the way through keyed and windowed stages."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pyarrow.parquet
import pytest

from palm import Files, KeyedServer, RegisteredServer, Table, Window, WindowedServer
from palm.testing import Simulation

AMOUNT = Decimal("99999999999999.99")
ROWS = [b'{"amount": 99999999999999.99}', *[b'{"amount": 1.5}'] * 40]  # more than one batch


@dataclass
class Reading:
    amount: float


class Plain(RegisteredServer):
    def copy(self, row: dict) -> dict:
        return row


class Keyed(KeyedServer):
    def key(self, row: dict) -> str:
        return ""

    def copy(self, state: None, row: dict) -> tuple[None, dict]:
        return None, row

    def floats(self, state: None, row: Reading) -> tuple[None, Reading]:
        return None, row


class Windows(WindowedServer):
    window = Window(60)

    def time(self, row: dict) -> float:
        return 0

    def first(self, one: dict, other: dict) -> dict:
        return one

    def floats(self, one: Reading, other: Reading) -> Reading:
        return one


class Days(Windows):
    def key(self, row: dict) -> date:
        return date(2024, 2, 29)


class Hashes(Windows):
    def key(self, row: dict) -> bytes:
        return b"\xff\x00"


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (["keyed.copy"], AMOUNT),
        (["plain.copy", "keyed.copy", "plain.copy"], AMOUNT),
        (["windows.first"], AMOUNT),
        (["keyed.copy", "windows.first", "plain.copy"], AMOUNT),
        (["keyed.floats"], float(AMOUNT)),
        (["windows.floats"], float(AMOUNT)),
    ],
)
def test_a_number_is_rounded_only_by_a_float_field(route, expected):
    with Simulation() as sim:
        for name in sorted({stage.partition(".")[0] for stage in route}):
            sim.serve({"plain": Plain, "keyed": Keyed, "windows": Windows}[name], name=name)
        sim.client().run("job", ROWS, route, into=Files(f"{sim.folder}/out.jsonl"))
        with open(f"{sim.folder}/out.jsonl") as output:
            assert f'"amount":{expected}}}' in output.readline()


@pytest.mark.parametrize(
    ("server", "key", "stored"), [(Days, date(2024, 2, 29), "2024-02-29"), (Hashes, b"\xff\x00", b"\xff\x00")]
)
def test_the_key_of_a_window_keeps_its_type(server, key, stored):
    with Simulation() as sim:
        sim.serve(server, name="windows")
        file, database = f"{sim.folder}/out.parquet", f"{sim.folder}/out.db"
        table = Table("windows", key=["key", "start"], url=f"sqlite:///{database}")
        sim.client().run("job", ROWS[:1], "windows.first", into=[Files(file), table])
        assert pyarrow.parquet.read_table(file)["key"].to_pylist() == [key]
        with closing(sqlite3.connect(database)) as connection:
            assert connection.execute("SELECT key FROM windows").fetchall() == [(stored,)]
