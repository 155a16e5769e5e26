"""`palm check` sends the headers of its options and of saved calls, and its replays keep them."""

import argparse
import os
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.cli.check.call_options import add_call_options, call_arguments, parse_calls
from palm.testing.server_check.calls import Call
from palm.testing.server_check.saved.choice import choose_calls
from palm.testing.server_check.saved.records import Record, read_records
from palm.testing.server_check.subject import Subject
from tests.support.users_project import PYTEST_VARIABLES

SEATS = """
import secrets

import palm


class Seats(palm.RegisteredServer):
    @palm.rpc
    def log_in(self, name: str) -> dict:
        return {"token": f"{name}.{secrets.token_hex()}"}

    @palm.rpc
    def book(self) -> bool:
        user = self._user()
        if holder := self.store.get("seat"):
            return holder == user
        self.store.put("seat", user)
        return True

    @palm.rpc
    def count(self):
        self.store.put(self._user().decode(), (self.store.get(self._user().decode()) or b"") + b"+")
        yield "counted"

    def _user(self):
        if "authorization" not in self.message.headers:
            raise palm.Forbidden("log in first")
        return self.message.headers["authorization"].removeprefix("Bearer ").partition(".")[0].encode()
"""
TESTS = """
from palm.testing import simulate
from seats import Seats


def test_booking():
    with simulate(Seats) as sim:
        client = sim.client()
        tokens = [client.call("seats.log_in", {"name": name}, returns=dict)["token"] for name in ("ann", "bob")]
        ann, bob = ({"authorization": f"Bearer {token}"} for token in tokens)
        client.call("seats.book", {}, headers=ann)
        client.enqueue("seats.book", {}, headers=bob).result()
        list(client.map([{}], "seats.book", headers=ann))
"""
BEARER = 'Bearer {"$result": [0, "token"]}'


@pytest.fixture
def check_seats(check, tmp_path):
    (tmp_path / "seats.py").write_text(SEATS)
    return lambda *options: check("seats.py", "--only-required", *options)


def save_calls(folder, *options):
    (folder / "test_seats.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "--palm-save-calls", "calls.jsonl", *options]
    subprocess.run(command, cwd=folder, env=os.environ | PYTEST_VARIABLES, check=True)
    return folder / "calls.jsonl"


@pytest.mark.parametrize(
    "options",
    [
        ("--header", "authorization: Bearer ann"),
        ("--before", "log_in", '{"name": "ann"}', "--header", f"authorization={BEARER}"),
    ],
)
def test_common_header_reaches_calls_streams_and_replays(options, check_seats, check):
    report = check_seats(*options, "--json").report
    assert sorted(report["checked"]) == ["book", "count", "log_in"]
    [error] = report["errors"]
    assert "ann" in error["extra"][0]
    assert check(*shlex.split(error["replay"])[2:], "--json").report["errors"][0]["id"] == error["id"]


def test_saved_headers_expose_a_race_of_two_users_also_in_the_written_test(check_seats, tmp_path):
    records = read_records(save_calls(tmp_path, "--palm-save-headers"))
    assert [record.headers.get("authorization", "")[7:10] for record in records] == ["", "", "ann", "bob", "ann"]
    options = "--examples", "calls.jsonl", "--write-test", "written.py", "--json"
    [error] = check_seats(*options).report["errors"]
    assert [call["headers"]["authorization"] for call in error["calls"]] == [BEARER, BEARER.replace("0", "1")]
    with pytest.raises(AssertionError, match="error: race in book"):
        runpy.run_path(tmp_path / "written.py")["test_1_race_in_book"]()


def test_headers_are_saved_only_with_the_flag_that_the_report_names(check_seats, tmp_path):
    assert "Bearer" not in save_calls(tmp_path).read_text()
    output = check_seats("--examples", "calls.jsonl", "--junit", "report.xml").stdout
    assert "Every saved call of book was refused" in output and "--palm-save-headers" in output
    assert "--palm-save-headers" in (tmp_path / "report.xml").read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--header", "ann"), "expected a name and a value"),
        (("--header", "a=" + "x" * 9000), "exceed the limit"),
        (("--header", f"a={BEARER}"), "add the --before call"),
        (("--using-header", "a=b"), "must follow a --call"),
    ],
)
def test_wrong_header_is_refused(options, message, check_seats):
    done = check_seats(*options)
    assert done.returncode == 2 and message in done.stderr


class Shop(palm.RegisteredServer):
    def note(self, text: str) -> None: ...


def call_after(result, header):
    """Return the saved call that has a header, and follows a call with this result."""
    common = {"test": "test", "server": "shop", "function": "note", "payload": ""}
    records = [Record(**common, result=result), Record(**common, headers={"user": header})]
    return choose_calls(Path("calls.jsonl"), records, Subject(Shop, "shop", (), None), ()).calls[-1].call


TOKENS = st.from_regex(r"[A-Z0-9.+/=\\-]{2,40}", fullmatch=True)


@given(st.sampled_from(["{}", "Bearer {}", "session={}; theme=dark"]), st.text(), TOKENS, TOKENS)
def test_saved_header_follows_the_result_that_it_contains(form, key, saved_token, new_token):
    call = call_after([saved_token[:1], {f"_{key}": saved_token}], form.format(saved_token))
    assert call.resolved([["other", {f"_{key}": new_token}]]).headers == (("user", form.format(new_token)),)


@pytest.mark.parametrize(("header", "sent"), [("7", "8"), ("user 7", "user 8"), ("a7-7.7", "a7-7.7")])
def test_short_id_is_followed_only_as_a_whole_word(header, sent):
    assert call_after({"id": 7}, header).resolved([{"id": 8}]).headers == (("user", sent),)


HEADERS = st.lists(st.tuples(st.text().map("x".__add__), st.text()), max_size=2).map(tuple)
CALLS = st.lists(st.builds(Call, st.just("note"), st.just("{}"), HEADERS), max_size=2).map(tuple)


@given(CALLS, CALLS)
def test_printed_options_give_the_same_calls(before, calls):
    add_call_options(parser := argparse.ArgumentParser())
    args = parser.parse_args([*call_arguments("--before", before), *call_arguments("--call", calls)])
    assert parse_calls(args) == (before, calls)
