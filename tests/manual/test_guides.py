"""Follows the opening examples of the guides that need real processes. test_docs.py runs those of the other guides."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, wait_until
from tests.support.forking_cluster import forking_cluster
from tests.support.pages import DOCS, code_blocks, file_name, matches, start
from tests.support.tools import require

GATEWAY = "http://127.0.0.1:8080/"


class Reader:
    """Saves the files and runs the commands that a page shows above its first section."""

    def __init__(self, folder: Path, running: Cluster) -> None:
        self.folder, self.running = folder, running
        self.gateway = GATEWAY

    def save(self, block: str) -> None:
        (self.folder / file_name(block)).write_text(block, encoding="utf-8")

    def follow(self, page: str) -> None:
        output = ""
        for language, block in opening(page):
            if language == "sh":
                output = "\n".join(map(self.run, block.splitlines()))
            elif language == "text":
                assert matches(block, output), output
            else:
                self.save(block)

    def run(self, command: str) -> str:
        """Return a command's output. A server or gateway keeps running."""
        if command.startswith("export PALM_ETCD="):
            return ""
        if command.startswith("palm run "):
            workers = re.search(r"--workers (\d+)", command)
            self.running.start(*command.split()[1:]).wait_for("serves at", times=int(workers[1]) if workers else 1)
            return ""
        if command == "palm gateway":
            self.gateway = self.running.start("gateway", "--port", "0").wait_for("serves at").split()[-1]
            return ""
        if not command.startswith(("palm ", "python ")):
            return subprocess.check_output(command.replace(GATEWAY, self.gateway), shell=True, text=True, timeout=120)
        process = start(command, self.folder, self.running)
        output = process.communicate(timeout=120)[0]
        assert process.returncode == 0, f"{command}\n{output}"
        return output


def opening(page: str) -> list[tuple[str, str]]:
    return code_blocks((DOCS / f"{page}.md").read_text(encoding="utf-8").partition("\n## ")[0])


@pytest.fixture
def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    monkeypatch.chdir(tmp_path)
    with forking_cluster() as running:
        yield Reader(tmp_path, running)


@pytest.mark.parametrize("page", ["operations", "monitoring", "security", "restarts"])
def test_commands_print_what_the_guide_shows(page: str, reader: Reader) -> None:
    if page == "monitoring":
        require("curl")
    tutorial = code_blocks((DOCS / "getting-started.md").read_text(encoding="utf-8"))
    reader.save(next(block for language, block in tutorial if language == "python"))
    reader.follow(page)


def test_python_calls_the_javascript_server(reader: Reader) -> None:
    require("node")
    (reader.folder / "node_modules").mkdir()
    (reader.folder / "node_modules/palm-client").symlink_to(DOCS.parent / "javascript")
    reader.follow("languages")


@pytest.mark.long
def test_a_recording_becomes_a_plan(reader: Reader) -> None:
    reader.follow("capacity")
    assert "<svg" in (reader.folder / "plan.svg").read_text()


def test_django_worker_runs_the_tasks_of_an_order(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reader's project is the example shop, without its tasks, its pages and its settings for PALM."""
    project = DOCS.parent / "examples/django_shop"
    shutil.copy(project / "manage.py", reader.folder)
    shutil.copytree(project / "shop", reader.folder / "shop")
    (reader.folder / "shop/urls.py").write_text("urlpatterns = []\n")
    (_, settings), (_, tasks), (_, orders), (_, commands), (_, shown) = opening("django")
    reader.save(tasks)
    reader.save(orders)
    with open(file_name(settings), "a") as file:
        file.write(f'INSTALLED_APPS.remove("palm.django")\n{settings}')
    *steps, worker = commands.splitlines()
    for command in steps:
        reader.run(command)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    _, script, *arguments = worker.split()
    running = reader.running.start(*arguments, script=script)
    lines_in_order = shown.replace("\n", "...")  # the worker also logs
    wait_until(lambda: matches(lines_in_order, running.output), 120, lambda: running.output)
