"""A JSON Lines file gives the same payloads and failures as raw rows as it does line by line, also across restarts."""

from __future__ import annotations

from random import Random

import pytest

from palm.connectors.files.formats import raw_json_lines
from palm.connectors.files.source import file_source
from palm.errors import JobChanged
from palm.payloads.column_types import Field
from tests.connectors.test_raw_parquet import MAX_PAYLOAD_BYTES, MOMENT, PRECISE, ROWS, read
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

FIELDS = {"id": Field("int64"), "at": Field("timestamp", True), "guest": Field("string", True)}
RARE_LINES = [
    *("", " ", "{broken", "{} {}", "7", '{"id": NaN}', '{"id": "3"}', '{"ID": 3}', '\ufeff{"id": 1}', '{"id":\r1}'),
    *('{"id": 1}\r', '{"id": 1, "guest": "zoë\u2028"}', '{"id": 1, "guest": "\udcff"}'),
    f'{{"id": 1, "at": "{PRECISE}"}}',
    f'{{"id": 1, "guest": "{"x" * MAX_PAYLOAD_BYTES}"}}',
]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for module in ("text", "line_formats"):
        monkeypatch.setattr(f"palm.connectors.files.formats.{module}.SAMPLE_BYTES", 256)
    monkeypatch.setattr(raw_json_lines, "MAX_ROWS", 20)
    monkeypatch.setattr(file_source, "SAMPLE_RECORDS", 8)
    monkeypatch.setattr(file_source, "BATCH_RECORDS", 16)


def plain_lines():
    return [f'{{"id": {id}, "at": "{MOMENT}"}}' for id in range(ROWS)]


def write(path, lines, ending="\n", *, last=None):
    path.write_bytes((ending.join(lines) + (ending if last is None else last)).encode(errors="surrogateescape"))


@pytest.mark.reaches("raw rows", "raw rows and failures")
@random_examples(100)
def test_raw_rows_equal_single_rows_even_if_the_file_is_written_again(tmp_path_factory, seed):
    rng, lines = Random(seed), plain_lines()
    for _ in range(rng.choice([0, 2, 8])):
        lines.insert(rng.randrange(20, ROWS), rng.choice(RARE_LINES))
    path, fields = tmp_path_factory.mktemp("raw") / "in.jsonl", rng.choice([FIELDS, {}])
    form = {"ending": rng.choice(["\n", "\n", "\r\n", "\r"]), "last": rng.choice([None, ""])}
    write(path, lines, **form)
    expected, _ = read(path, fields, is_raw=False)

    first, position = read(path, fields, is_raw=True, max_rows=rng.randrange(1, ROWS))
    if rng.random() < 0.7:
        write(path, lines, form["ending"], last=form["ending"] * 2)
    rest, _ = read(path, fields, position, is_raw=rng.random() < 0.8)

    assert first + rest == expected
    if position.get("raw_runs") and any(reason for _, _, reason in expected):
        reach("raw rows and failures")


def test_change_to_a_raw_row_that_has_been_read_stops_the_job(tmp_path):
    path, lines = tmp_path / "in.jsonl", plain_lines()
    write(path, lines)
    _, position = read(path, FIELDS, is_raw=True, max_rows=200)
    [[first, count]] = position["raw_runs"]

    lines[first + count // 2] = '{"id": -1}'
    write(path, lines)

    with pytest.raises(JobChanged, match="records of .* have changed"):
        read(path, FIELDS, position, is_raw=True)
