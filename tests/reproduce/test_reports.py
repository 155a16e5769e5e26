"""Errors are the same only if nothing but incidental details differ, and a written test holds its message as data."""

import ast
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.cli.reproduce.written_test import route_up_to_failure, source_of_test
from palm.core.route import parse_route
from palm.testing.reproduction.incidents import last_try
from palm.testing.reproduction.values import CRASH, Failure, Message, Project
from palm.testing.reproduction.verdicts import difference

TEXT = st.text() | st.text("'\"\\\n\r\0{}#)")


def failure(text="'PT'", kind="KeyError", function="shop.tax", file="/srv/shop.py", line=7, code="RATES[country]"):
    return Failure(
        kind, text, function, f'Traceback:\n  File "{file}", line {line}, in tax\n    {code}\n{kind}: {text}'
    )


@pytest.mark.parametrize(
    ("original", "found", "expected"),
    [
        (failure(), failure(file="/checkout/shop.py", line=9), ""),
        (failure("<Order at 0x7f01>"), failure("<Order at 0x7f02>"), ""),
        (failure("at 2025-01-01 10:00:00.1"), failure("at 2025-01-01 10:00:01.2"), ""),
        (failure("slow (/srv/shop.py, line 3)"), failure("slow (/checkout/shop.py, line 4)"), ""),
        (failure("at 2025-01-01 10:00:00"), failure("at 2025-01-02 10:00:00"), "message"),
        (failure("status 500"), failure("status 404"), "message"),
        (failure(), failure(code="NAMES[country]"), "line"),
        (failure(), failure(function="shop.ship"), "stage"),
        (failure(), failure(kind=CRASH), "type"),
        (Failure(CRASH, "died"), failure(kind=CRASH), ""),
        (Failure(CRASH, "died", "shop.scan"), failure(kind=CRASH), "stage"),
    ],
)
def test_difference_is_named(original, found, expected):
    assert difference(original, found) == expected


@given(st.binary() | TEXT.map(str.encode), TEXT, st.dictionaries(TEXT, TEXT, max_size=2))
def test_any_message_stays_data(payload, id, headers):
    fields = {"route": ["shop.tax"], "payloads": [payload], "id": id, "headers": headers}
    message = Message(at=datetime(2025, 1, 1, tzinfo=UTC), **fields)
    source = source_of_test(Project(["shop.py"], ".", None, None), message, Path("test_it.py"), ())
    [statement] = ast.parse(source).body[-1].body
    written = {keyword.arg: keyword.value for keyword in statement.value.keywords}
    assert {name: ast.literal_eval(written[name]) for name in fields} == fields


def test_written_test_imports_only_public_names():
    message = Message(route="shop.tax", payloads=[b""], id="a", at=datetime.now(UTC), headers={})
    source = source_of_test(Project(["shop.py"], ".", None, None), message, Path("test_it.py"), ())
    imported = {node.module for node in ast.parse(source).body if isinstance(node, ast.ImportFrom)}
    assert imported == {"pathlib", "palm.testing"}


def test_tries_are_counted_from_the_last_replay():
    retried, used_up, never_retried = failure("down", "OSError"), failure("down (2 tries)", "OSError"), failure()
    assert last_try([retried, used_up, retried], used_up) == 2
    assert last_try([retried, used_up, retried], never_retried) == 2
    answer = failure("busy", "ApplicationError")  # its text never has the count
    assert last_try([answer, answer], answer) == 3
    assert last_try([failure(kind="OSError", function="shop.label")], never_retried) == 1


@pytest.mark.parametrize(
    ("route", "stage", "function", "kept"),
    [
        (["a.f", "b.f", "a.f"], 0, "a.f", ["a.f"]),
        (["a.f", "b.f", "a.f", "c.f"], None, "a.f", ["a.f", "b.f", "a.f"]),
        (["a.f", "b.f"], None, "", ["a.f", "b.f"]),
        (["a.f", "b.f", [["c.f"], ["d.f"]], "e.f"], 0, "a.f", ["a.f"]),
        (["a.f", [["b.f"], ["c.f"]], "d.f", "e.f"], None, "b.f", ["a.f", [["b.f"], ["c.f"]], "d.f"]),
        (["a.f", [["b.f"], ["c.f"]]], 0, "a.f", ["a.f", [["b.f"], ["c.f"]]]),
    ],
)
def test_written_route_ends_with_the_failed_stage(route, stage, function, kept):
    message = Message(route=route, stage=stage, payloads=[b""], id="a", at=datetime.now(UTC), headers={})
    assert parse_route(route_up_to_failure(message, function)) == parse_route(kept)
