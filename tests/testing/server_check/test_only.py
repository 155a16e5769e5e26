"""`--only` checks some functions in full. The others create states and race with them, but are not checked."""

from argparse import Namespace
from pathlib import Path

import pytest

from palm.cli.check.report import Presentation
from palm.cli.main import make_parser
from palm.testing.server_check.checker import ServerReport

SERVER = """
import palm

def add_one(store, key):
    store.put(key, b"%d" % (int(store.get(key) or 0) + 1))

class Hall(palm.RegisteredServer):
    @palm.rpc
    def open(self) -> None:
        self.store.put("door", b"open")
        self.store.put("light", b"on")

    @palm.rpc
    def enter(self) -> None:
        if self.store.get("door"):
            add_one(self.store, "guests")

    @palm.rpc
    def is_dark(self) -> bool:
        return bool(self.store.get("door")) and not self.store.get("light")

    @palm.rpc
    def ring(self) -> None:
        add_one(self.store, "rings")

    @palm.rpc
    def sweep(self) -> None:
        self.store.put("floor", b"clean")
"""
WITH_TASK = """
import palm

class Shop(palm.RegisteredServer):
    @palm.rpc
    def order(self) -> None:
        self.enqueue("shop.count", {})

    @palm.rpc
    def count(self) -> None:
        self.store.put("orders", b"%d" % (int(self.store.get("orders") or 0) + 1))
"""


@pytest.mark.sample("enter")
@pytest.mark.parametrize(
    ("only", "racing"),
    [
        pytest.param(["enter"], [{"enter"}], id="enter"),
        pytest.param(["is_dark"], [{"open", "is_dark"}], id="is_dark"),
        pytest.param(["sweep"], [], id="sweep"),
        pytest.param(["sweep", "is_dark"], [{"open", "is_dark"}], id="sweep-is_dark"),
    ],
)
def test_other_functions_create_state_and_race_but_their_own_bugs_are_not_reported(check, tmp_path, only, racing):
    (tmp_path / "hall.py").write_text(SERVER)
    options = [word for function in only for word in ("--only", function)]
    report = check(*options, "hall.py", "--only-required", "--json").report
    assert [{call["function"] for call in error["calls"]} for error in report["errors"]] == racing
    assert (sorted(report["checked"]), report["not_checked"]) == (sorted(only), {})
    assert not [question for question in report["questions"] if "ring" in question["id"]]


@pytest.mark.long
def test_optional_runs_do_not_report_the_bugs_of_other_functions(check, tmp_path):
    (tmp_path / "hall.py").write_text(SERVER)
    report = check("hall.py", "--only", "sweep", "--budget", "200", "--json").report
    assert (report["errors"], report["questions"], report["complete"]) == ([], [], True)


@pytest.mark.long
def test_task_is_checked_through_the_function_that_enqueues_it(check, tmp_path):
    (tmp_path / "shop.py").write_text(WITH_TASK)
    done = check("shop.py", "--only", "count", "--only-required", "--json", "--junit", "report.xml")
    assert (done.returncode, done.report["checked"]) == (1, ["count"])
    assert "error: race in order" in (tmp_path / "report.xml").read_text()


def test_unknown_function_is_refused(check, tmp_path):
    (tmp_path / "hall.py").write_text(SERVER)
    done = check("hall.py", "--only", "entre")
    assert done.returncode == 2 and "did you mean 'enter'" in done.stderr


def parse(*arguments) -> Namespace:
    return make_parser(["check"]).parse_args(["check", *arguments])


@pytest.mark.parametrize(
    ("needed_s", "functions", "is_advised"), [(601, "ab", True), (600, "ab", False), (601, "a", False)]
)
def test_only_is_advised_if_several_functions_need_over_ten_minutes(needed_s, functions, is_advised):
    report = ServerReport(
        not_checked=dict.fromkeys(functions, "the budget ended first"), runs_left=9, budget_needed_s=needed_s
    )
    text = Presentation(report, [], parse("hall.py"), Path(), None).as_text(shows_steps=False)
    assert ("--only FUNCTION" in text) == is_advised
