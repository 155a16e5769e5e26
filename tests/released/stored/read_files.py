"""Reads pickled files with whichever release of PALM is beside this script, and pickles their blocks."""

import pickle
import sys
from contextlib import nullcontext
from functools import partial
from io import BytesIO, StringIO
from pathlib import Path

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.formats.text import TextFile
from palm.connectors.files.read_options import ReadOptions
from palm.named_jobs.job_types import JobTypes


def open_reader(content, options, fields):
    if content.startswith(b"PAR1"):
        return ParquetRows("in.parquet", BytesIO(content), JobTypes(), options.get("chunk"))

    def reopen():
        return nullcontext(StringIO(content.decode(errors="replace"), newline=""))

    text = TextFile("in.csv", BytesIO(content), content, "utf-8", any_newline=True)
    return CsvRows(text, ReadOptions(**options), fields, is_tsv=False, reopen=reopen)


def blocks_of(reader, read):
    """Return the line and the payload or error of each record, and the reader's offset after each block."""
    found = []
    while (block := read()).lines:
        for line, record in zip(*block, strict=True):
            found.append((line, record if isinstance(record, bytes) else (record.reason, record.raw)))
        found.append(reader.tell())
    return found


def read_in_every_way(case):
    found = []
    for count, size_bytes in (1000, 1 << 20), (5, 150):
        reader = open_reader(*case)
        found += blocks_of(reader, partial(reader.read, count, size_bytes))
    if isinstance(reader := open_reader(*case), CsvRows):
        found += blocks_of(reader, partial(reader.read_columns, 300, 1 << 20))
    return found


if __name__ == "__main__":
    cases = pickle.loads(Path(sys.argv[1]).read_bytes())
    Path(sys.argv[2]).write_bytes(pickle.dumps(list(map(read_in_every_way, cases))))
