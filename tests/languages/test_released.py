"""Programs and instances of release 0.2.0, taken from the git history, together with the current ones."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from palm import Client, HandlerFailed
from tests.gateway.conftest import gateway
from tests.languages.conftest import HERE, JAVA_COMMAND
from tests.support.cluster import cluster
from tests.support.tools import require

RELEASE = "111f6cd"

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def released(classes: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release's files, with its Java library compiled into `library` and its test programs into `programs`."""
    folder = tmp_path_factory.mktemp("released")
    paths = "palm", "java", "javascript", "tests/languages"
    archive = subprocess.run([require("git"), "-C", HERE.parents[1], "archive", RELEASE, *paths], capture_output=True)
    if archive.returncode:
        pytest.skip(f"the history here does not have the release: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    sources = [*folder.glob("java/src/main/**/*.java"), *folder.glob("tests/languages/*.java")]
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-d", folder / "programs", *sources], check=True)
    (folder / "library").mkdir()
    (folder / "programs/io").rename(folder / "library/io")
    (folder / "released.py").write_text("import runpy\nrunpy.run_module('palm', run_name='__main__')\n")
    return folder


@pytest.mark.parametrize("library", ["released java", "current java", "released node"])
def test_released_programs_work_with_current_instances(released: Path, classes: str, library: str) -> None:
    """The Java programs also run with the current library, without being compiled again."""
    java = [*JAVA_COMMAND, "-cp", f"{released}/programs:{classes if 'current' in library else released / 'library'}"]
    server, caller = [*java, "Odd"], [*java, "Caller"]
    if "node" in library:
        server, caller = ([require("node"), f"{released}/tests/languages/{name}.mjs"] for name in ("odd", "caller"))
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        for name in ("odd", "other"):
            deployment.serve("--name", name, script=f"exec: {' '.join(server)}")
        assert client.call("odd.asks", b"tar") == b"tar HandlerFailed tar 4 a x 1 None 1"
        assert list(client.stream("odd.words", b"two boats", headers={"user": "ann"})) == [b"two", b"boats"]
        url = gateway(deployment).url
        for mode in ("job", "calls"):
            called = subprocess.run([*caller, url, "", mode, "odd.echo"], input=b"x\n", capture_output=True, timeout=60)
            assert called.stdout.startswith(b"0 x\n"), called.stderr


@pytest.mark.parametrize("language", ["java", "node"])
def test_released_instance_runs_current_programs_but_refuses_a_ttl(released: Path, classes: str, language: str) -> None:
    """That release would otherwise ignore the ttl."""
    command = [*JAVA_COMMAND, "-cp", classes, "Odd"] if language == "java" else [require("node"), str(HERE / "odd.mjs")]
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        deployment.start("run", f"exec: {' '.join(command)}", script=str(released / "released.py")).wait_for(
            "serves at"
        )
        assert int(client.call("odd.naps", b"0")) > 0
        assert json.loads(client.call("odd.identity", b""))["id"].endswith("/0")
        with pytest.raises(HandlerFailed, match="newer than release 0.2.0"):
            client.call("odd.expires", b"x")
