"""Progress, the JUnit file and the accepting of findings, which a CI job needs."""

from __future__ import annotations

import tomllib
from xml.etree import ElementTree

import pytest

from palm.testing.suite_check import junit
from palm.testing.suite_check.report import SuiteReport
from palm.testing.suite_check.results import Result, SuiteFinding
from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check

LOCKED_OUT = """
@app.post("/{name}")
def {name}():
    with closing(sqlite3.connect("shop.db", timeout=0)) as db, db:
        db.execute("BEGIN")
        [(left,)] = db.execute("SELECT count FROM stock")
        db.execute("UPDATE stock SET count = ?", [left + 1])
    return ""
"""


def junit_suite(folder, results):
    file = folder / "junit.xml"
    file.write_text('<testsuites><testsuite tests="3" failures="0" skipped="0"/></testsuites>')
    junit.add_findings(file, SuiteReport(results, []), str)
    return ElementTree.parse(file).find("testsuite")


def test_question_is_a_skipped_case_whose_text_stays_text(tmp_path):
    finding = SuiteFinding("shop.take", "lost write", False, 0, ["<b>&\x00\x1b"], [])

    suite = junit_suite(tmp_path, [Result("test_take", ["POST /<item>"], findings=[finding])])

    assert suite.attrib == {"tests": "4", "failures": "0", "skipped": "1"}
    assert "<b>&\\x00\\x1b" in suite.find("testcase/skipped").text


def test_junit_file_has_a_failure_if_nothing_was_checked(tmp_path):
    assert "No request wrote" in junit_suite(tmp_path, []).find("testcase/failure").text


@pytest.mark.parametrize("options", ["", pytest.param("-p xdist.plugin -n 1", marks=pytest.mark.long)])
def test_error_is_printed_before_the_next_test_and_saved_in_the_junit_file(tmp_path, options):
    tests = f"{SHOP_TESTS}\ndef test_later(): pass"

    found = check(tmp_path, f"--junitxml out/junit.xml {options}", shop=SHOP, test_shop=tests)

    early = found.output.partition("[100%]")[0]
    assert "\npalm-check: error: race in POST /stock/<item>/take\npalm-check: 1 replay so far" in early, found
    suite = ElementTree.parse(tmp_path / "out" / "junit.xml").find("testsuite")
    assert [case.get("name") for case in suite.findall("*[failure]")] == ["shop.take:stock:race"]
    assert (suite.get("tests"), suite.get("failures")) == ("3", "1")


def test_only_a_new_finding_fails_after_all_were_accepted(tmp_path):
    app = SHOP + LOCKED_OUT.format(name="refill")
    tests = SHOP_TESTS + "".join(f"\ndef test_{n}(): app.test_client().post('/{n}')" for n in ("refill", "restock"))

    first = check(tmp_path, "--palm-accept-all", shop=app, test_shop=tests)
    saved = tomllib.loads((tmp_path / "pyproject.toml").read_text())["tool"]["palm"]["check"]["accepted"]
    options = "--palm-accept shop.tkae:stock:race --palm-accept shop.take:stock:race"
    later = check(tmp_path, options, shop=app + LOCKED_OUT.format(name="restock"))

    assert (first.status, len(saved)) == (0, 2), first
    assert "sqlite:locked" not in str(saved)
    assert (later.status, later.titles) == (1, ["error: new 500 in POST /restock"]), later
    assert "note: shop.tkae:stock:race is saved as accepted, but matches no finding" in later.output
    assert "take" not in later.output
