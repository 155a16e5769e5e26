"""A client of an earlier release gets all rows of a `finish` that yields from a direct job, and otherwise an error."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.test_together import RELEASES
from tests.released.trees import tree_of
from tests.support.cluster import cluster

SERVER = """
import palm

def count_to(word, count):
    for number in range(count):
        yield f"{word}{number}"

class Words(palm.MapReduceServer):
    def map(self, line: str) -> list[tuple[str, int]]:
        return [(word, 1) for word in line.split()]

    @palm.function(finish=count_to)
    def add(self, one: int, other: int) -> int:
        return one + other
"""
OLD_CLIENT = """
import sys, palm
etcd, folder = sys.argv[1:]
with palm.Client(etcd, journal=f"{folder}/journal.db") as client:
    source = palm.Files(f"{folder}/in.txt")
    client.run("direct", source, "words.add", into=palm.Files(f"{folder}/direct.txt"), direct=True)
    try:
        client.run("ordinary", source, "words.add", into=palm.Files(f"{folder}/ordinary.txt"))
    except palm.PalmError as error:
        print(error)
"""


@pytest.mark.parametrize("release", RELEASES[9:10])
def test_earlier_client_loses_no_row(release: str, run_folder: Path, tmp_path: Path) -> None:
    (tmp_path / "words.py").write_text(SERVER)
    (tmp_path / "in.txt").write_text("a b\na\n")
    with cluster() as deployment:
        deployment.start("run", str(tmp_path / "words.py"), "--allow-files", str(tmp_path)).wait_for("serves at")
        command = [sys.executable, "-c", OLD_CLIENT, deployment.endpoint, str(tmp_path)]
        client = subprocess.run(command, cwd=tree_of(release, run_folder), capture_output=True, text=True, timeout=120)

    assert "upgrade the job's client" in client.stdout, client.stderr
    assert sorted((tmp_path / "direct.txt").read_text().split()) == ["a0", "a1", "b0"]
    assert not (tmp_path / "ordinary.txt").exists()
