"""The spare worker of `palm run --reload`, on real processes."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from py_compile import compile as compile_file

import psutil
import pytest

from palm import Client
from palm.process.reload import _changes, watched_files
from palm.process.spare import VARIABLE
from tests.support.cluster import Cluster, Running, cluster, wait_gone, wait_until

SERVER = """
import os, palm, version

with open({loads!r}, "a") as loads:
    print(os.getpid(), file=loads)

class App(palm.RegisteredServer):
    def version(self, message):
        return f"{{version.NAME}} {{os.getpid()}} {{os.environ.get('PALM_SPARE')}}".encode()

if __name__ == "__main__":
    palm.run_server(App)
"""


class Project:
    def __init__(self, made: Cluster, folder: Path) -> None:
        self.made, self.folder = made, folder
        self.script = str(folder / "server.py")
        (folder / "server.py").write_text(SERVER.format(loads=str(folder / "loads.txt")))
        self.write("one")

    def write(self, version: str) -> None:
        (self.folder / "version.py").write_text(f"NAME = {version!r}")

    def loaders(self) -> set[int]:
        return set(map(int, (self.folder / "loads.txt").read_text().split()))

    def serve(self) -> Running:
        return self.made.serve("--reload", script=self.script)

    def spare_of(self, running: Running) -> psutil.Process:
        def spares() -> list[psutil.Process]:
            return [child for child in psutil.Process(running.pid).children() if child.pid not in self.loaders()]

        wait_until(spares, 60, lambda: running.output)
        [spare] = spares()
        return spare

    def answer_after_edit(self, running: Running, version: str) -> list[str]:
        drains = running.output.count("is drained")
        self.write(version)
        running.wait_for("is drained", times=drains + 1)
        with Client(self.made.endpoint) as client:
            return client.call("app.version", b"").decode().split()


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with cluster() as made:
        yield Project(made, tmp_path)


def test_spare_serves_the_next_edit_and_ends_with_its_supervisor(project: Project) -> None:
    running = project.serve()
    spare = project.spare_of(running)
    assert project.answer_after_edit(running, "two") == ["two", str(spare.pid), "None"]
    next_spare = project.spare_of(running)
    running.interrupt()
    assert running.wait() == 0 and not next_spare.is_running()
    assert next_spare.pid not in project.loaders() and running.output.count("serves at") == 2


@pytest.mark.long
def test_reload_works_after_the_spare_has_died(project: Project) -> None:
    running = project.serve()
    spare = project.spare_of(running)
    spare.kill()
    wait_gone([spare])
    assert project.answer_after_edit(running, "two")[0] == "two"
    spare = project.spare_of(running)
    psutil.Process(running.pid).kill()
    wait_gone([spare])
    assert spare.pid not in project.loaders()


@pytest.mark.long
def test_spare_is_not_used_if_a_module_that_it_imported_has_changed(project: Project, monkeypatch) -> None:
    library = project.folder / ".library" / "sitecustomize.py"
    library.parent.mkdir()
    library.write_text("")
    monkeypatch.setenv("PYTHONPATH", str(library.parent), prepend=os.pathsep)
    running = project.made.start("run", project.script, "--reload", script=palm_script(project.folder), fresh=True)
    running.wait_for("serves at")
    spare = project.spare_of(running)
    library.write_text("UPGRADED = True")
    version, pid, _ = project.answer_after_edit(running, "two")
    assert version == "two" and int(pid) != spare.pid
    wait_gone([spare])


def palm_script(folder: Path) -> str:
    (folder / "command.py").write_text("import sys, palm.cli.main\nsys.exit(palm.cli.main.main())")
    return str(folder / "command.py")


@pytest.mark.long
def test_script_has_no_spare_because_it_would_hold_old_code(project: Project) -> None:
    running = project.made.start("run", "--reload", script=project.script, fresh=True)
    running.wait_for("serves at")
    assert project.answer_after_edit(running, "two")[0] == "two"
    for child in psutil.Process(running.pid).children():
        with suppress(psutil.NoSuchProcess):  # the drained worker may be exiting
            assert VARIABLE not in child.environ()


def test_bytecode_of_an_edited_file_is_removed(tmp_path: Path) -> None:
    """Python would use it after a second edit of the same size within the same second."""
    source, stop = tmp_path / "version.py", threading.Event()
    source.write_text("NAME = 1")
    compile_file(str(source))

    def edit() -> None:
        while not stop.wait(0.3):  # the watcher does not say when it has started
            source.write_text("NAME = 2")

    editor = threading.Thread(target=edit)
    editor.start()
    try:
        assert next(_changes(watched_files(str(tmp_path), []), stop)) == str(source)
    finally:
        stop.set()
        editor.join()
    assert not os.path.exists(cache_from_source(str(source)))
