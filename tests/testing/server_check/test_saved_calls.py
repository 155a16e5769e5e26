"""`pytest --palm-save-calls` records what passing tests send, and `palm check --examples` finds bugs with it."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.testing.server_check.calls import Call
from palm.testing.server_check.saved.choice import MAX_CALLS_PER_FUNCTION, choose_calls
from palm.testing.server_check.saved.records import Record, read_records
from palm.testing.server_check.subject import Subject
from tests.support.tools import require
from tests.support.users_project import PYTEST_VARIABLES

SHOP = """
import uuid
import zlib

import palm


class Shop(palm.RegisteredServer):
    @palm.rpc
    def issue(self, voucher: str) -> dict:
        if zlib.crc32(voucher.encode()) != zlib.crc32(b"spring" * 100):
            raise ValueError("unknown voucher")
        card = uuid.uuid4().hex
        self.store.put(card, b"new")
        return {"id": card}

    @palm.rpc
    def spend(self, card: str) -> bool:
        if self.store.get(card) != b"new":
            return False
        self.store.put(card, b"spent")
        return True
"""

TESTS = """
from collections.abc import Iterator

import pytest
from shop import Shop

import palm
from palm.testing import explore


class Other(palm.RegisteredServer):
    def echo(self, payload):
        return payload

    def nested(self, text: str) -> None:
        self.enqueue("other.echo", "by the server")

    @palm.function(batch=8)
    def double(self, numbers: list[int]) -> list[int]:
        return [2 * number for number in numbers]

    @palm.function(retries=2)
    async def refuse(self, text: str) -> None:
        await self.acall("other.echo", "by the server")
        raise ValueError(text)

    def letters(self, text: str) -> Iterator[str]:
        yield from text


@pytest.fixture
def client(sim):
    sim.serve(Shop)
    sim.serve(Other, instances=3)
    return sim.client()


def test_card(client):
    card = client.call("shop.issue", {"voucher": "spring" * 100}, returns=dict)["id"]
    assert client.call("shop.spend", {"card": card}, returns=bool)


def test_ways_to_call(sim, client):
    list(client.map(list("abcdefgh"), "other.echo"))
    client.call("other.echo", b"\\xff")
    client.enqueue("other.nested", "task").result()
    list(client.map([1, 2], "other.double"))
    with pytest.raises(palm.MessageFailed):
        client.call("other.refuse", "no")
    list(client.stream("other.letters", "xy"))
    sim.complete(sim.async_client().enqueue("other.echo", "async"))
    sim.run(5)


@explore(budget_s=0.01)
def test_explored(client):
    client.call("other.echo", "once")


def test_failing(client):
    assert not client.call("other.echo", "failing")


def test_skipped(client):
    client.call("other.echo", "skipped")
    pytest.skip()
"""

POSITIONS = """
import palm


class Shop(palm.RegisteredServer):
    def rank(self, ids: list[int]) -> None:
        for position, id in enumerate(ids):
            if id // 7:
                self.store.put(str(id), b"%d" % position)
"""

BATCHES = """
import psycopg

import palm


def prepare(sim):
    with psycopg.connect(sim.postgres()) as db:
        db.execute("CREATE TABLE stock AS SELECT generate_series(7, 8) AS id, 9 AS count")


class Shop(palm.RegisteredServer):
    def take(self, ids: list[int]) -> None:
        with psycopg.connect("postgresql://db/shop") as db:
            for id in ids:
                db.execute("UPDATE stock SET count = count - 1 WHERE id = %s", [id])
"""


def save_calls(folder, *options):
    (folder / "shop.py").write_text(SHOP)
    (folder / "test_shop.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "--palm-save-calls", "calls.jsonl", *options]
    done = subprocess.run(command, cwd=folder, env=os.environ | PYTEST_VARIABLES, capture_output=True, text=True)
    assert "1 failed, 3 passed, 1 skipped" in done.stdout, done.stdout + done.stderr
    return folder / "calls.jsonl"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return save_calls(tmp_path_factory.mktemp("project"))


def test_each_call_of_a_passing_test_is_saved_once_and_in_order(saved):
    records = [record for record in read_records(saved) if record.server == "other"]
    assert [(record.function, record.payload, record.result) for record in records] == [
        ("echo", "once", "once"),
        *(("echo", letter, letter) for letter in "abcdefgh"),
        ("nested", "task", None),
        ("double", "1", 2),
        ("double", "2", 4),
        ("refuse", "no", None),
        ("letters", "xy", ["x", "y"]),
        ("echo", "async", "async"),
    ]
    assert [record.function for record in records if record.failed] == ["refuse"]


@pytest.mark.long
def test_xdist_saves_the_same_file(saved, tmp_path):
    assert save_calls(tmp_path, "-p", "xdist", "-n", "2").read_text() == saved.read_text()


def test_saved_calls_expose_a_race_that_generated_calls_miss(saved, check, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    assert not check("shop.py", "--only-required", "--json").report["errors"]
    report = check("shop.py", "--examples", str(saved), "--only-required", "--json").report
    [error] = report["errors"]
    assert error["calls"] == [{"function": "spend", "payload": {"card": {"$result": [0, "id"]}}}] * 2
    assert report["saved_calls"] == {"total": 2, "chosen": 2, "failed": 0}
    assert check(*shlex.split(error["replay"])[2:]).returncode == 1


def test_calls_that_lack_the_data_of_their_tests_are_reported(saved, check, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP.replace("spring", "winter"))
    output = check("shop.py", "--examples", str(saved), "--only-required").stdout
    assert "Chose 2 of 2 saved calls" in output
    assert "2 of them failed here but not in the tests, for example: issue raised ValueError" in output


def record(function, payload, result=None, *, test="test", server="shop"):
    return Record(test=test, server=server, function=function, payload=json.dumps(payload), result=result)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has no calls for the server 'shop': it is empty"),
        (record("spend", {}, server="store").as_line(), "has no calls for the server 'shop', only for store.spend"),
        ("\n[]\n", "calls.jsonl:2 is not a saved call"),
    ],
)
def test_file_without_calls_for_the_server_is_an_error(text, message, check, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "calls.jsonl").write_text(text)
    done = check("shop.py", "--examples", "calls.jsonl")
    assert done.returncode == 2 and message in done.stderr


@pytest.mark.parametrize("options", [("--call", "rank", "[1, 2, 7, 8]"), ("--examples", "calls.jsonl")])
def test_example_races_with_its_reversed_list(options, check, tmp_path):
    (tmp_path / "shop.py").write_text(POSITIONS)
    (tmp_path / "calls.jsonl").write_text(record("rank", [1, 2, 7, 8]).as_line())
    [error] = check("shop.py", *options, "--only-required", "--json").report["errors"]
    assert [call["payload"] for call in error["calls"]] == [[1, 2, 7, 8], [8, 7, 2, 1]]


@pytest.mark.long
def test_reversed_list_exposes_a_deadlock_of_two_batches(check, tmp_path):
    require("postgres")
    (tmp_path / "shop.py").write_text(BATCHES)
    (tmp_path / "calls.jsonl").write_text(record("take", [1, 7, 8]).as_line())
    options = "--examples", "calls.jsonl"
    [error] = check("shop.py", "--setup", "shop:prepare", *options, "--only-required", "--json").report["errors"]
    assert [call["payload"] for call in error["calls"]] == [[1, 7, 8], [8, 7, 1]]
    assert "deadlock" in str(error).lower()


def test_reversal_keeps_references_and_the_items_of_a_list():
    call = Call.of("pay", {"id": {"$result": [0, "id"]}, "carts": [{"lines": [["a", 1], ["b", 2]]}]})
    assert call.with_reversed_lists() == call.replaced(("carts", 0, "lines"), [["b", 2], ["a", 1]])


class Shop(palm.RegisteredServer):
    def add_customer(self, fields: dict) -> dict: ...
    def add_order(self, fields: dict) -> dict: ...
    def note(self, text: str) -> None: ...


SUBJECT = Subject(Shop, "shop", (), None)
VALUES = st.recursive(
    st.sampled_from([0, 1, 2, True, None, "", "1", "a", "b"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["id", "order", "amount"]), inner),
    max_leaves=4,
)


def choose(records, before=()):
    return choose_calls(Path("calls.jsonl"), records, SUBJECT, before).calls


@given(st.lists(st.lists(st.tuples(VALUES, VALUES), min_size=1, max_size=5), min_size=1, max_size=3))
def test_choice_is_bounded_and_repeatable_and_keeps_each_tests_payloads(tests):
    first = (Call.of("note", "from --before"),)
    files = [
        [record("add_order", {"test": index + 0.5, "order": value}, result, test=str(index)) for value, result in calls]
        for index, calls in enumerate(tests)
    ]
    chosen = choose(sum(files, []), first)
    assert len(chosen) == min(MAX_CALLS_PER_FUNCTION, sum(map(len, tests)))
    assert chosen == choose(sum(reversed(files), []), first)
    for saved in chosen:
        results = [None]
        calls = [*saved.before[1:], saved.call, *saved.after]
        for call, original in zip(calls, files[int(saved.call.payload["test"])], strict=True):
            assert call.resolved(results).text == original.payload
            results.append(original.result)


@pytest.mark.parametrize("text", ["", "a", '"a"', "1.50", "null", '{"a": 1}', "[1, 2]", " é\n"])
def test_text_payload_is_sent_unchanged(text):
    [saved] = choose([Record(test="test", server="shop", function="note", payload=text)])
    assert SUBJECT.encode(saved.call) == text.encode()


def test_only_returned_ids_become_references():
    chosen = {"name": "ann", "shop_id": 1, "quantity": 1}
    records = [
        record("add_customer", {"name": "ann", "shop_id": 1}, {"id": 1, "name": "ann", "token": "f3"}),
        record("add_order", {}, 1),
        record("add_order", {"customer": 1, "order_ids": [1], "secret": "f3", **chosen}),
    ]
    assert choose(records)[-1].call.payload == {
        "customer": {"$result": [0, "id"]},
        "order_ids": [{"$result": [1]}],
        "secret": {"$result": [0, "token"]},
        **chosen,
    }


def test_call_that_takes_the_last_place_is_chosen_among_many():
    records = [record("add_order", {"guest": f"guest {number}"}, number < 30) for number in range(40)]
    assert {"guest": "guest 29"} in [saved.call.payload for saved in choose(records)]
