"""However a file is cut, its pieces together have exactly the messages of the whole file."""

from __future__ import annotations

import csv
import io
import re
from contextlib import ExitStack
from random import Random
from types import SimpleNamespace

import pytest

from palm import Files
from palm.connectors.files.formats.conventions import Conventions
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.storage.locations import Location
from palm.direct.client import sizing
from palm.direct.splits import FileRange, version_of
from palm.direct.worker import cutting, ranges, scanning
from palm.named_jobs.job_types import JobTypes
from tests.connectors.direct_servers import Shop
from tests.direct.test_direct_jobs import write_orders
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

CELLS = ["tea", "café", "a, b", 'say "hi"', "two\nlines", '1,2\n"3",4', "", "\r\n", "\r", "日本"]
DAMAGE = ['1,"open\n', '2,5" pipe\n', "few\n", "\n", "a\rb\n", '3,"x"y\n', '\ufeff"4\n",5\n', '5, "a\nb"\n']


def generate_text(rng):
    text, cells = io.StringIO(), rng.sample(CELLS, rng.choice([1, 3, len(CELLS)]))
    writer = csv.writer(text, delimiter=rng.choice(",;\t"), lineterminator=rng.choice(["\n", "\r\n"]))
    writer.writerow(["id", "note"])
    damage = rng.choice([0, 0, 0.03])
    for id in range(rng.choice([1, 30, 120])):
        text.write(rng.choice(DAMAGE)) if id and rng.random() < damage else writer.writerow([id, rng.choice(cells)])
    return text.getvalue().encode(rng.choice(["utf-8", "utf-8", "utf-8-sig", "utf-16"])), writer.dialect.delimiter


@pytest.mark.reaches("cut by the scan", "cut by the reader")
@random_examples(40)
def test_pieces_have_the_messages_of_the_whole_file(tmp_path_factory, seed):
    rng = Random(seed)
    content, delimiter = generate_text(rng)
    (path := tmp_path_factory.getbasetemp() / f"cut{rng.choice(['.csv', '.csv', '.txt'])}").write_bytes(content)
    options = ReadOptions(delimiter=delimiter, chunk=rng.choice([None, None, 4]))
    request = SimpleNamespace(prefix="", text_columns=(), max_payload_bytes=1 << 20, deadline_s=None, old_files=())
    request.read_options, request.conventions = lambda: options, Conventions()
    location = Location(str(path), {})

    def read(one):
        blocks = ranges.RangeReader(location, one, len(content), request, JobTypes(), stack).blocks(
            as_columns=rng.random() < 0.5
        )
        return [(rows.id_of(index), rows.records[index]) for rows in blocks for index in range(len(rows.lines))]

    def divide(one, depth):
        source = ranges.RangeReader(location, one, len(content), request, JobTypes(), stack)
        splits = cutting.narrow(source) if rng.random() < 0.1 else cutting.cut(source, rng.choice([40, 160, 300]), 3)
        pieces = [piece for split in splits for piece in split.ranges]
        return [part for piece in pieces for part in (divide(piece, depth - 1) if depth else [piece])]

    def noting(module, name, state):
        function = getattr(module, name)
        patch.setattr(module, name, lambda *arguments: (found := function(*arguments)) and (reach(state) or found))

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(scanning, "SCAN_BYTES", 40)
        patch.setattr(cutting, "NARROWING_PIECES", 5)
        patch.setattr(ranges, "BLOCK_ROWS", rng.choice([3, 50]))
        patch.setattr(ranges, "BLOCK_CHARS", rng.choice([7, 500]))
        noting(scanning, "scan", "cut by the scan")
        noting(cutting, "_read_through", "cut by the reader")
        whole = FileRange(0, path.name.encode(), version_of(location.file_info(path.name)), len(content))
        assert [message for piece in divide(whole, 2) for message in read(piece)] == read(whole)


@random_examples(20)
def test_scan_ends_after_the_last_well_formed_record(seed):
    rng, delimiter = Random(seed), Random(seed).choice(",;\t|^]-\\")
    edge = re.escape(delimiter)
    records = re.compile(rf'(?:[^"\n]*(?:(?<![^{edge}\n])(?:"[^"]*")+(?![^{edge}\r\n])[^"\n]*)*\n)*')
    for _ in range(200):
        text = "".join(rng.choices(['"', '""', '"a"', "a", "\n", "\n", "\r", delimiter], k=rng.randrange(12)))
        assert scanning._length_of_quoted_records(text.encode(), delimiter) == records.match(text).end(), text


def test_last_file_is_shared_with_a_worker_that_has_nearly_finished(sim, monkeypatch):
    monkeypatch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
    sim.serve(Shop, name="shop", instances=2, allow_files=[sim.folder], service_s=0.1)
    for number in range(3):
        write_orders(sim.folder / f"in/{number}.csv", 80)
    assert sim.client().run("job", Files(sim.folder / "in"), "shop.bill", direct=True).ledger.delivered == 240
    assert sim.now < 14  # 12 s are ideal, and whole files take 16 s
