"""A damaged or cut-off file never looks complete, whatever its compression and whichever library provides that."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import sys
import zipfile
from importlib import import_module, util
from pathlib import Path

import fsspec.compression
import pyarrow
import pyarrow.parquet
import pytest

from palm import ConnectorError, Files
from palm.named_jobs.unreadable import Unreadable

ROWS = [{"id": "1", "name": "ann"}, {"id": "2", "name": "bob, jr"}]
CONTENTS = {
    "csv": [b'id,name\n1,"ann"\n', b'2,"bob, jr"\n'],
    "jsonl": [json.dumps(row).encode() + b"\n" for row in ROWS],
    "txt": [b"ann\n", b"bob\n"],
}
"""Two members for each format."""

ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
LIBRARIES = {
    "gzip": ("gz", ["isal"]),
    "isal": ("gz", []),
    "bz2": ("bz2", []),
    "lzma": ("xz", []),
    "zipfile": ("zip", []),
    "lz4": ("lz4", []),
    ZSTD: ("zst", []),
    "zstandard": ("zst", [ZSTD]),
}
"""The suffix that each library reads, and the libraries that fsspec would prefer to it."""


@pytest.fixture(params=LIBRARIES)
def suffix(request, monkeypatch) -> str:
    """Make fsspec choose its libraries again, as it would where the preferred ones are not installed."""
    pytest.importorskip(request.param)
    suffix, hidden = LIBRARIES[request.param]
    with monkeypatch.context() as patch:
        for name in hidden:
            patch.setitem(sys.modules, name, None)
            package, _, module = name.rpartition(".")
            if package in sys.modules:
                patch.delattr(sys.modules[package], module, raising=False)
        patch.setattr("fsspec.utils.compressions", {})
        spec = util.find_spec("fsspec.compression")
        spec.loader.exec_module(fresh := util.module_from_spec(spec))
    monkeypatch.setattr(fsspec.compression, "compr", fresh.compr)
    return suffix


def members_of(suffix: str, name: str, contents: list[bytes]) -> list[bytes]:
    if suffix == "zip":
        with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr(name, b"".join(contents))
        return [file.getvalue()]
    module = {"gz": gzip, "bz2": bz2, "xz": lzma}.get(suffix)
    module = module or import_module("lz4.frame" if suffix == "lz4" else "zstandard")
    return list(map(module.compress, contents))


def read(path: Path, content: bytes) -> list | None:
    """Return the file's records, or None if the job would stop or report a failure."""
    path.write_bytes(content)
    files, position, records = Files(path), None, []
    try:
        while (batch := files.read(position)) is not None:
            records, position = [*records, *batch.payloads], batch.position
    except ConnectorError:
        return None
    finally:
        files.close()
    return None if any(isinstance(record, Unreadable) for record in records) else records


def unnoticed_cuts(path: Path, content: bytes) -> set[int]:
    return {size for size in range(1, len(content)) if read(path, content[:size]) is not None}


@pytest.mark.parametrize("format", [*CONTENTS, "bin"])
def test_compressed_file_is_refused_unless_it_is_cut_between_members(suffix, format, tmp_path):
    contents, path = CONTENTS.get(format, CONTENTS["txt"]), tmp_path / f"a.{format}.{suffix}"
    members = members_of(suffix, path.stem, contents)
    intact = read(tmp_path / path.stem, b"".join(contents))
    assert intact and read(path, b"".join(members)) == intact
    assert unnoticed_cuts(path, b"".join(members)) <= {len(members[0])}


def test_file_with_a_damaged_later_member_is_refused_or_loses_no_record(suffix, tmp_path):
    """Zstandard and LZ4 have no checksum by default, so only their headers are damaged."""
    first, second = (members_of(suffix, "a.txt", [content])[0] for content in CONTENTS["txt"])
    tails = [second, CONTENTS["txt"][1], *(bytes(size) + second for size in (1, 4, 512))]
    for offset in range(4 if suffix in ("zst", "lz4") else len(second)):
        tails.append(second[:offset] + bytes([second[offset] ^ 0x55]) + second[offset + 1 :])
    if suffix == "zip":  # an archive is read from its end, so the damage is in what precedes it
        tails = [second]
    for tail in tails:
        assert read(tmp_path / f"a.txt.{suffix}", first + tail) in (None, [b"ann", b"bob"]), tail


@pytest.mark.parametrize("compression", ["gz", "bz2", "xz"])
@pytest.mark.parametrize("size", [4, 512, 100_000])
def test_members_may_be_padded_with_zeros(compression, size, tmp_path):
    members = members_of(compression, "a.txt", CONTENTS["txt"])
    assert read(tmp_path / f"a.txt.{compression}", bytes(size).join([*members, b""])) == [b"ann", b"bob"]


@pytest.mark.parametrize("compression", ["bz2", "xz"])
def test_compressed_parquet_file_is_read_by_seeking_in_it(compression, tmp_path):
    rows = [{"id": str(number * 7919)} for number in range(20_000)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file := io.BytesIO(), row_group_size=9000)
    members = members_of(compression, "a.parquet", [file.getvalue()[:999], file.getvalue()[999:]])
    assert list(map(json.loads, read(tmp_path / f"a.parquet.{compression}", b"".join(members)))) == rows


def test_intact_file_with_empty_or_skippable_members_is_read_whole(suffix, tmp_path):
    lines = [b"%d" % (number * 7919) for number in range(20_000)]
    members = members_of(suffix, "a.txt", [b"\n".join(lines[:9000]) + b"\n", b"", b"\n".join(lines[9000:])])
    skippable = b"\x50\x2a\x4d\x18\x02\x00\x00\x00ab" * (suffix == "zst")
    assert read(tmp_path / f"a.txt.{suffix}", skippable + b"".join(members) + skippable) == lines


@pytest.mark.parametrize("format", ["csv", "jsonl"])
def test_text_file_is_refused_or_has_only_whole_records(format, tmp_path):
    """CSV cannot show a cut in its header or in an unquoted last cell, because the last line ending is optional."""
    path, content = tmp_path / f"a.{format}", b"".join(CONTENTS[format])
    undetectable = {*range(len(b"id,name") + 1), content.find(b',"') + 1, content.rfind(b',"') + 1}
    for size in unnoticed_cuts(path, content) - (undetectable if format == "csv" else set()):
        assert b"\n" in content[size - 1 : size + 1], content[:size]


def test_parquet_file_is_refused_wherever_it_is_cut(tmp_path):
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), file := io.BytesIO(), store_schema=False)
    assert list(map(json.loads, read(tmp_path / "a.parquet", file.getvalue()))) == ROWS
    assert not unnoticed_cuts(tmp_path / "a.parquet", file.getvalue())
