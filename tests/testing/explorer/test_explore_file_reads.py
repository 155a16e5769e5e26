"""Reads of files are steps of `explore` if the file can change, and cost little otherwise."""

from __future__ import annotations

import glob
import os
import re
import shutil
import threading
import time
from functools import partial
from itertools import count
from pathlib import Path

import jinja2
import pytest

from palm import RegisteredServer
from palm.sim.user_code.filesystem import reads
from palm.testing import Simulation, WeakTestWarning, explore

ENTRY = "page.html"


def exists_then_open(folder):
    if os.path.exists(folder / ENTRY):
        with open(folder / ENTRY) as file:
            file.read()


def is_file_then_read_text(folder):
    if (folder / ENTRY).is_file():
        (folder / ENTRY).read_text()


def access_then_getsize(folder):
    if os.access(folder / ENTRY, os.R_OK):
        os.path.getsize(folder / ENTRY)


def listdir_then_lstat(folder):
    for name in os.listdir(folder):
        os.lstat(folder / name)


def scandir_then_stat(folder):
    with os.scandir(folder) as entries:
        for entry in entries:
            entry.stat()


def glob_then_copy(folder):
    for path in glob.glob(f"{folder}/*.html"):
        with open(path) as source, open(os.devnull, "w") as sink:
            shutil.copyfileobj(source, sink)


def library_checks_then_opens(folder):
    try:
        jinja2.FileSystemLoader(folder).get_source(jinja2.Environment(), ENTRY)
    except jinja2.TemplateNotFound:
        return


def open_or_miss(folder):
    try:
        (folder / ENTRY).read_text()
    except FileNotFoundError:
        return


def many_files_then_entry(folder):
    for number in range(reads.MAX_INPUT_READS + 50):
        exists_then_open(folder / str(number))
    exists_then_open(folder)


RACY_READERS = [
    exists_then_open,
    is_file_then_read_text,
    access_then_getsize,
    listdir_then_lstat,
    scandir_then_stat,
    glob_then_copy,
    library_checks_then_opens,
    many_files_then_entry,
]


class Cache(RegisteredServer):
    def __init__(self, folder, read):
        self._folder, self._read = folder, read

    def put(self, _: str) -> None:
        (self._folder / ENTRY).write_text("page")

    def get(self, _: str) -> None:
        self._read(self._folder)

    def evict(self, _: str) -> None:
        time.sleep(0.1)  # without a fault, the reader has finished by then
        (self._folder / ENTRY).unlink(missing_ok=True)


@pytest.fixture(params=["run's folder", "new folder", "existing file"])
def prepare(request, tmp_path):
    """A function that returns a folder with the entry, at the start of each run."""
    numbers = count()
    (tmp_path / ENTRY).write_text("page")

    def prepare(sim):
        if request.param == "existing file":
            return tmp_path
        folder = sim.folder if request.param == "run's folder" else tmp_path / str(next(numbers))
        folder.mkdir(exist_ok=True)
        (folder / ENTRY).write_text("page")
        return folder

    return prepare


def read_during_eviction(read, prepare):
    def test(sim):
        folder = prepare(sim)
        for name in ("reader", "janitor"):
            sim.serve(partial(Cache, folder, read), name=name)
        client = sim.client()
        jobs = client.map([""], "reader.get"), client.map([""], "janitor.evict")
        for job in jobs:
            list(job)

    return test


def report_of(test):
    with pytest.raises(Exception, match="FileNotFoundError") as caught:
        explore(test)()
    return "\n".join(caught.value.__notes__)


@pytest.mark.parametrize("read", RACY_READERS)
def test_file_that_vanishes_between_two_reads_is_found_and_replayed(read, prepare, monkeypatch):
    test = read_during_eviction(read, prepare)
    token = re.search(r"PALM_REPLAY=(\S+)", report_of(test))[1]
    assert ":file:" in token

    monkeypatch.setenv("PALM_REPLAY", token)
    assert f"PALM_REPLAY={token} " in report_of(test)


@pytest.mark.filterwarnings("error")
def test_reader_that_handles_a_missing_file_passes(prepare):
    explore(pairs=False)(read_during_eviction(open_or_miss, prepare))()


class Sweeper(Cache):
    def on_start(self):
        threading.Thread(target=self._sweep, daemon=True).start()

    def _sweep(self):
        time.sleep(0.05)
        try:
            self._read(self._folder)
        except FileNotFoundError:
            (self._folder / "crashed").touch()


def test_reads_of_a_background_thread_are_steps():
    def test(sim):
        (sim.folder / ENTRY).write_text("page")
        sim.serve(partial(Sweeper, sim.folder, exists_then_open), name="cache")
        sim.client().call("cache.evict", "")
        sim.run(3)
        assert not (sim.folder / "crashed").exists(), "FileNotFoundError"

    assert "delay" in report_of(test)


def reads_in(read, folder_of, *, is_searched=True):
    """Return the steps at which a call of `read` reads files."""
    with Simulation() as sim:
        sim.file_reads.are_steps |= is_searched
        sim.serve(partial(Cache, folder_of(sim), read), name="cache")
        sim.client().call("cache.get", "")
    return [step.description for step in sim.timeline.steps if step.kind == "file" and not step.writes]


def test_modules_templates_and_configuration_add_no_steps_and_no_warning(tmp_path, monkeypatch, recwarn):
    (tmp_path / ENTRY).write_text("{{ 1 + 1 }}")
    (tmp_path / "late_settings.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    templates = jinja2.Environment(loader=jinja2.FileSystemLoader(tmp_path))

    def render(folder):
        __import__("late_settings")
        exists_then_open(folder)
        assert templates.get_template(ENTRY).render() == "2"

    @explore(pairs=False)
    def test(sim):
        sim.serve(partial(Cache, tmp_path, render), name="cache")
        sim.client().call("cache.get", "")

    test()
    assert not recwarn.list
    assert reads_in(render, lambda sim: tmp_path) == []


def test_file_that_is_opened_for_each_piece_adds_few_steps():
    def read_in_pieces(folder):
        (folder / ENTRY).write_bytes(bytes(1000))
        for offset in range(1000):
            with open(folder / ENTRY, "rb") as file:
                file.seek(offset)
                assert file.read(1) == b"\0"

    assert reads_in(read_in_pieces, lambda sim: sim.folder) == [f"read {ENTRY}"] * reads.MAX_REPEATS


def test_many_unchanged_files_add_a_bounded_number_of_steps():
    assert len(reads_in(many_files_then_entry, lambda sim: sim.folder)) == reads.MAX_INPUT_READS


def test_plain_simulation_has_no_reads_as_steps():
    assert reads_in(many_files_then_entry, lambda sim: sim.folder, is_searched=False) == []


def test_search_warns_if_the_limit_hides_a_read_of_a_changed_file(monkeypatch):
    monkeypatch.setattr(reads, "MAX_READS", 0)
    test = read_during_eviction(open_or_miss, lambda sim: sim.folder)
    with pytest.warns(WeakTestWarning, match=f"and then read {ENTRY}"):
        explore(faults=["duplicate"], pairs=False)(test)()


def test_patched_functions_keep_their_arguments_and_errors():
    def use(folder: Path):
        (folder / "a").mkdir()
        (folder / "a" / ENTRY).write_text("page")
        shutil.copytree(folder / "a", folder / "b")
        assert os.stat(path=folder / "b" / ENTRY).st_size == 4
        assert os.listdir(os.fsencode(folder / "b")) == [ENTRY.encode()]
        assert os.listdir() == os.listdir(None) == os.listdir(".")
        assert not os.path.exists("") and not os.path.exists("\0")
        assert os.stat in os.supports_dir_fd and os.scandir in os.supports_fd
        with pytest.raises(NotADirectoryError):
            os.scandir(folder / "a" / ENTRY)
        shutil.rmtree(folder / "a")
        assert [files for _, _, files in os.walk(folder)] == [[], [ENTRY]]

    assert f"stat b/{ENTRY}" in reads_in(use, lambda sim: sim.folder)
