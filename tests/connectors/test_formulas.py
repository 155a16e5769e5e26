"""Text in a CSV output never becomes a spreadsheet's formula, and PALM reads it back unchanged."""

from __future__ import annotations

import csv
import io
import json
from dataclasses import dataclass

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm import Files
from palm.connectors.files.formats.csv_writer import CsvWriter
from palm.connectors.files.sink import file_sink
from tests.connectors.generation import generated

EXECUTED = [
    "=1+1",
    " \t=A1",
    "\n=A1",
    "@SUM(1+1)*cmd|' /C calc'!A0",
    '+HYPERLINK("http://example.com")',
    "-2+3+cmd|' /C calc'!A0",
    "+cmd|/C calc!A0",
    "-1+webservice(A1)",
    "+SUM (A1:A9)",
    "-(_xlfn.CONCAT(A1))",
    "+СУММ(A1)",
]
HARMLESS = ["-5", "+1e3", "-1.234,5", "+49 (30) 1234-56", "+1(555)123-4567", "@ann", "@ann (she/her)", "- note", "a=b"]


@dataclass
class Review:
    id: int
    text: str


class Reviews(palm.RegisteredServer):
    def copy(self, review: Review) -> Review:
        return review

    def same(self, row: dict) -> dict:
        return row


def written(texts, spreadsheet=None):
    lines = msgspec.json.Encoder().encode_lines([{"text": text} for text in texts])
    content = CsvWriter(spreadsheet=spreadsheet).format_lines(["text"], lines).decode()
    return [cell for (cell,) in csv.reader(io.StringIO(content, newline=""))]


def cells_in(folder):
    rows = [row for file in folder.glob("*.csv") for row in csv.DictReader(io.StringIO(file.read_bytes().decode()))]
    return [row["text"] for row in sorted(rows, key=lambda row: int(row["id"]))]


def put(path, texts, start=0):
    path.write_text("".join(json.dumps({"id": id, "text": text}) + "\n" for id, text in enumerate(texts, start)))


@generated(200)
@given(
    st.lists(st.text(" \t\r\n\xa0", max_size=2).flatmap(lambda pad: st.sampled_from(EXECUTED).map(pad.__add__))),
    st.lists(st.sampled_from(HARMLESS), min_size=1),
)
def test_only_executable_cells_are_escaped_whatever_else_the_batch_has(executed, harmless):
    assert written(harmless + executed) == harmless + [f"'{text}" for text in executed]
    assert written(harmless + executed, spreadsheet=False) == harmless + executed


@generated(500)
@given(st.lists(st.text("=+-@'( )|!a1.\t", min_size=1, max_size=7), min_size=1, max_size=3), st.none() | st.booleans())
def test_a_batch_is_escaped_like_its_single_cells(texts, spreadsheet):
    # The added formula turns off the check of the whole batch.
    assert written(texts, spreadsheet) == written([*texts, "=1"], spreadsheet)[:-1]


def test_true_also_escapes_cells_that_only_begin_like_a_formula():
    assert written(["@ann", "+49 30 12", "-5", "=1"], spreadsheet=True) == ["'@ann", "'+49 30 12", "-5", "'=1"]


@pytest.mark.parametrize("function", ["copy", "same"])
@pytest.mark.parametrize("direct", [False, True, "shipped"])
def test_a_job_escapes_formulas_and_reads_them_back(sim, direct, function):
    sim.serve(Reviews, name="reviews", allow_files=[sim.folder])
    client, folder, route = sim.client(), sim.folder, f"reviews.{function}"
    texts = [*EXECUTED, "'=1", "'tis", *HARMLESS]
    put(folder / "in.jsonl", texts)
    client.run("export", Files(folder / "in.jsonl"), route, into=Files(folder / "out.csv"), direct=direct)
    assert cells_in(folder) == [*(f"'{text}" for text in EXECUTED), "''=1", "'tis", *HARMLESS]
    client.run("import", Files(folder / "out.csv"), route, into=Files(folder / "back.jsonl"), direct=direct)
    rows = map(json.loads, (folder / "back.jsonl").read_text().splitlines())
    assert {int(row["id"]): row["text"] for row in rows} == dict(enumerate(texts))


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("direct", [False, True, "shipped"])
def test_a_continued_job_keeps_the_form_of_its_cells(sim, monkeypatch, direct, is_older):
    def run(night):
        put(sim.folder / f"{night}.jsonl", ["=1"], start=night)
        source, sink = Files(sim.folder / "*.jsonl", incremental=True), Files(sim.folder / "out/{id}.csv")
        sim.client().run("nightly", source, "reviews.copy", into=sink, direct=direct)

    sim.serve(Reviews, name="reviews", allow_files=[sim.folder])
    with monkeypatch.context() as patch:
        if is_older:  # 0.16.0 writes raw cells, and stores no note
            patch.setattr(file_sink, "_has_begun_unescaped", lambda job: True)
        run(0)
    run(1)
    assert cells_in(sim.folder / "out") == ["=1" if is_older else "'=1"] * 2


@pytest.mark.parametrize(
    ("options", "cells"),
    [([], ["'=1", "@ann"]), (["--no-spreadsheet"], ["=1", "@ann"]), (["--spreadsheet"], ["'=1", "'@ann"])],
)
def test_the_shell_has_all_three_forms(letters, tmp_path, options, cells):
    def job(name, source, target):
        files = "--in", str(tmp_path / source), "--out", str(tmp_path / target), "--journal", str(tmp_path / "j.db")
        assert letters.palm("job", "letters.echo", "--name", name, *files, *options).returncode == 0

    put(tmp_path / "in.jsonl", ["=1", "@ann"])
    job("export", "in.jsonl", "out.csv")
    assert cells_in(tmp_path) == cells
    job("import", "out.csv", "back.jsonl")
    assert {json.loads(line)["text"] for line in (tmp_path / "back.jsonl").read_text().splitlines()} == {"=1", "@ann"}
