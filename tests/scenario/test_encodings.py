"""A scenario and its input files, in the encodings that editors, Windows and spreadsheets use."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Callable

import pytest

from palm.scenario import load
from palm.scenario.run.simulation import run

FILES = {
    "run.yaml": """\
palm: scenario/1
name: saved
about: Größe
clock: {limit: 30s, settle: 10s}
calibration: fit.yaml
world:
  hosts: {edge: , one: }
  servers:
    clean: {run: "clean.py:Clean", hosts: [one], service: {empirical: times.txt}}
links: [{between: "* <-> *", delay: 1ms}]
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 4, file: words.txt}}
expect:
  finally: [{check: results, job: main, file: wanted.txt}]
""",
    "fit.yaml": """\
palm: calibration/1
cores: 2
clients: {cpu: {frame: 10us, message: 5us}}
""",
    "times.txt": "1ms\n2ms\n",
    "words.txt": "Grüße\n\nzwei\n",
    "wanted.txt": "Grüße!\n!\nzwei!\nGrüße!\n",
}
CLEAN = """\
from palm import RegisteredServer

class Clean(RegisteredServer):
    def line(self, message):
        return message + b"!"
"""
ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "by Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "by PowerShell": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "on an old Mac": lambda text: text.replace("\n", "\r").encode(),
}


def trace_of(folder: Path, save: Callable[[str], bytes]) -> str:
    for name, text in FILES.items():
        (folder / name).write_bytes(save(text))
    (folder / "clean.py").write_text(CLEAN)
    result = run(load(folder / "run.yaml"), 1)
    assert result.verdict.value == "holds", result.checks
    return result.trace_hash


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_file_encoding_does_not_change_the_trace(encoding: str, tmp_path: Path) -> None:
    assert trace_of(tmp_path, ENCODINGS[encoding]) == trace_of(tmp_path, str.encode)
