"""The tables of figures in docs/performance.md and the README."""

from __future__ import annotations

import re
import shutil

import pytest

import palm
from bench.harness import table
from bench.harness.figures import among, compared


@pytest.fixture
def root(tmp_path):
    for name in (table.PAGE, table.README, table.RESULTS):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(table.ROOT / name, tmp_path / name)
    (tmp_path / table.RESULTS).write_text("{}")
    return tmp_path


def test_pages_show_the_recorded_figures() -> None:
    for page, text in table.rendered(table.load()).items():
        assert text == (table.ROOT / page).read_text(encoding="utf-8")


def test_each_benchmark_is_in_one_table() -> None:
    tables = table.TABLE.finditer((table.ROOT / table.PAGE).read_text(encoding="utf-8"))
    assert sorted(name for found in tables for name in found["benchmarks"].split()) == sorted(table.BENCHMARKS)


def test_page_mentions_no_target_and_compares_with_no_release() -> None:
    """A release appears only in a table's last column, which says when the row was measured."""
    text = (table.ROOT / table.PAGE).read_text(encoding="utf-8")
    assert re.findall(r"(?m)\btargets?\b|previous release|\b0\.\d+\.\d+\b(?! \|$)", text) == []


def test_recording_a_figure_keeps_the_others(root) -> None:
    table.record(
        among("everyday_rpc", "s", {"PALM": [0.3, 0.4, 0.9], "Spark": [0.5] * 3}, "Spark", "at most").as_json(), root
    )
    table.record(compared("chain", "messages/s", [512_345], [300_000], "", lambda *_: True).as_json(), root)
    text = (root / table.PAGE).read_text(encoding="utf-8")
    release = palm.__version__.partition(".dev")[0]
    assert f"| 0.4 s | Spark 0.5 | 3 | {release} |" in text
    assert f"| 512,000 messages/s | raw pyzmq 300,000 | 1 | {release} |" in text


@pytest.mark.parametrize(
    ("unit", "of_palm", "expected"),
    [
        ("s", 1.0, "2.0 times as fast as Daft"),
        ("s", 2.02, "as fast as Daft"),
        ("s", 3.0, "1.5 times as slow as Daft"),
        ("rows/s", 6.0, "1.5 times as fast as Spark"),
        ("rows/s", 1.0, "4.0 times as slow as Spark"),
    ],
)
def test_readme_compares_palm_with_the_best_peer(root, unit, of_palm, expected) -> None:
    rounds = {"PALM": [of_palm], "PALM async": [of_palm], "Spark": [4.0], "Daft": [2.0]}
    table.record(among("everyday_rpc", unit, rounds, "Spark", "at most").as_json(), root)
    assert f"| {of_palm:g} {unit} | {expected} |" in (root / table.README).read_text(encoding="utf-8")


def test_previous_release_is_not_shown(root) -> None:
    table.record(compared("table_frames", "s", [2.5], [4.0], "", lambda *_: True).as_json(), root)
    assert "| 2.5 s |  | 1 |" in (root / table.PAGE).read_text(encoding="utf-8")


def test_previous_release_is_not_shown_among_other_systems(root) -> None:
    seconds = {"PALM": [2.0], table.RELEASE: [3.0], "Spark": [1.0]}
    table.record(among("file_totals", "s", seconds, table.RELEASE, "at most").as_json(), root)
    assert "| 2 s | Spark 1 | 1 |" in (root / table.PAGE).read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("peers", "bound", "met"),
    [({"Spark": [2.0]}, "at most", True), ({"Spark": [2.0]}, "at least", False), ({}, "at most", None)],
)
def test_target_is_judged_only_against_an_installed_peer(peers, bound, met) -> None:
    assert among("word_count", "s", {"PALM": [1.0], **peers}, "Spark", bound).met is met
