"""An exception hides no other race, and saved calls are sampled and steered."""

import pytest

from palm.testing.server_check.saved import choice
from palm.testing.server_check.saved.sample import MAX_COMPARED_CALLS
from tests.testing.server_check.test_saved_calls import choose, record

CLUB = """
import sqlite3
import palm

def prepare(sim):
    sqlite3.connect("club.db").execute("CREATE TABLE members (name TEXT PRIMARY KEY, note TEXT, number INT)")

class Club(palm.RegisteredServer):
    @palm.rpc
    def join(self, note: str, name: str) -> None:
        db = sqlite3.connect("club.db", isolation_level=None)
        numbers = dict(db.execute("SELECT name, number FROM members"))
        if name not in numbers:
            db.execute("INSERT INTO members VALUES (?, ?, ?)", [name, note, {first}])
        else:
            db.execute("UPDATE members SET number = ? WHERE name = ?", [{later}, name])
"""
SHOP = """
import zlib
from typing import Literal
import palm

class Shop(palm.RegisteredServer):
    @palm.rpc
    def act(self, code: str, action: {hint}) -> None:
        if zlib.crc32(code.encode()) != 891568578:
            raise ValueError("unknown code")
        if action == "view":
            self.store.get("total")
        elif action == "refund":
            self.store.put("total", b"%d" % (int(self.store.get("total") or 0) - 1))
        else:
            raise ValueError("unknown action")
"""


@pytest.mark.sample("other key")
@pytest.mark.parametrize(
    ("first", "later"), [("len(numbers)", "0"), ("0", "numbers[name] + 1")], ids=["other key", "other state"]
)
def test_duplicate_key_does_not_hide_another_race(check, tmp_path, first, later):
    (tmp_path / "club.py").write_text(CLUB.format(first=first, later=later))
    report = check("club.py", "--setup", "club:prepare", "--only-required", "--json").report
    assert [error["kind"] for error in report["errors"]] == ["new exception", "race"]


@pytest.mark.sample("text")
@pytest.mark.parametrize("hint", ["str", "Literal['view', 'refund']"], ids=["text", "literal"])
def test_saved_call_gets_the_strings_of_comparisons_that_it_has_not_reached(check, tmp_path, hint):
    (tmp_path / "shop.py").write_text(SHOP.format(hint=hint))
    (tmp_path / "calls.jsonl").write_text(record("act", {"code": "abc", "action": "view"}).as_line())
    [error] = check("shop.py", "--examples", "calls.jsonl", "--only-required", "--json").report["errors"]
    assert [call["payload"] for call in error["calls"]] == [{"code": "abc", "action": "refund"}] * 2


def test_rare_calls_are_chosen_from_a_large_file_without_comparing_all(monkeypatch):
    records = [record("add_order", {"item": n}, {"id": n}, test=f"test {n // 10}") for n in range(100_000)]
    records[54_321] = record("add_order", {"item": 1, "gift": {"wrap": True}}, test="test 5432")
    records[98_765] = record("add_customer", {"name": "ann"}, test="test 9876")
    compared, traits_of = [], choice._traits_of
    monkeypatch.setattr(choice, "_traits_of", lambda *arguments: compared.append(1) or traits_of(*arguments))
    assert {key for saved in choose(records) for key in saved.call.payload} == {"item", "gift", "name"}
    assert len(compared) == MAX_COMPARED_CALLS
