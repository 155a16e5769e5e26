"""Programs and instances of earlier releases, taken from the git history, together with the current ones."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from palm import Client, HandlerFailed, MessageFailed
from palm.payloads.codecs import encode_value
from tests.gateway.conftest import gateway
from tests.gateway.test_live_streams import TICKER
from tests.gateway.ticker import Feed
from tests.languages.callers import caller_process
from tests.languages.conftest import HERE, JAVA, JAVA_COMMAND
from tests.languages.generated_values import Generator, paths_in, replaced
from tests.languages.test_typed import simulated_client
from tests.support.cluster import cluster
from tests.support.tools import require

RELEASES = {
    "0.2.0": "111f6cd",
    "0.4.0": "b3be1ae2",
    "0.5.0": "c0e285a0",
    "0.6.0": "22b156fa",
    "0.7.0": "24c9d519",
    "0.8.0": "2e9dc402",
    "0.9.0": "d30bc01d",
    "0.10.0": "4063a9e8",
    "0.11.0": "05a6e51a",
    "0.12.0": "95bdca75",
    "0.13.0": "17c15eb6",
    "0.14.0": "5bec54d8",
    "0.15.0": "7a91420c",
}
OLDEST = pytest.mark.parametrize("released", ["0.2.0"], indirect=True, scope="module")
NEWEST = pytest.mark.parametrize("released", ["0.4.0"], indirect=True, scope="module")
"""The last release with its own JSON code, and without `rate`, `max_backoff` and `Retry`."""

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=RELEASES)
def released(request: pytest.FixtureRequest, classes: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release's files, with its Java library compiled into `library` and its test programs into `programs`."""
    folder = tmp_path_factory.mktemp("released")
    paths = "palm", "java", "javascript", "tests/languages"
    archive = subprocess.run(
        [require("git"), "-C", HERE.parents[1], "archive", RELEASES[request.param], *paths], capture_output=True
    )
    if archive.returncode:
        pytest.skip(f"the history here does not have the release: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    sources = [*folder.glob("java/src/main/**/*.java"), *folder.glob("tests/languages/*.java")]
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-d", folder / "programs", *sources], check=True)
    (folder / "library").mkdir()
    (folder / "programs/io").rename(folder / "library/io")
    (folder / "released.py").write_text("import runpy\nrunpy.run_module('palm', run_name='__main__')\n")
    return folder


@OLDEST
@pytest.mark.parametrize("library", ["released java", "current java", "released node"])
def test_released_programs_work_with_current_instances(released: Path, classes: str, library: str) -> None:
    """The Java programs also run with the current library, without being compiled again."""
    java = [*JAVA_COMMAND, "-cp", f"{released}/programs:{classes if 'current' in library else released / 'library'}"]
    server, caller = [*java, "Odd"], [*java, "Caller"]
    if "node" in library:
        server, caller = ([require("node"), f"{released}/tests/languages/{name}.mjs"] for name in ("odd", "caller"))
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        for name in ("odd", "other"):
            deployment.serve("--name", name, script=f"exec: {shlex.join(server)}")
        assert client.call("odd.asks", b"tar") == b"tar HandlerFailed tar 4 a x 1 None 1"
        assert list(client.stream("odd.words", b"two boats", headers={"user": "ann"})) == [b"two", b"boats"]
        url = gateway(deployment).url
        for mode in ("job", "calls"):
            called = subprocess.run([*caller, url, "", mode, "odd.echo"], input=b"x\n", capture_output=True, timeout=60)
            assert called.stdout.startswith(b"0 x\n"), called.stderr


@NEWEST
@pytest.mark.parametrize("language", ["java", "node"])
def test_released_clients_are_refused_before_a_live_generator_runs(
    released: Path, language: str, tmp_path: Path
) -> None:
    """Released clients would keep all results of a live stream, and resend its message after a failover."""
    command = [*JAVA_COMMAND, "-cp", f"{released}/programs:{released}/library", "Caller"]
    if language == "node":
        command = [require("node"), f"{released}/tests/languages/caller.mjs"]
    feed = Feed(tmp_path, 1)
    with cluster() as deployment, caller_process(command) as callers:
        deployment.serve(script=TICKER)
        [error] = callers.run(gateway(deployment).url, "stream", "ticker.numbers", lines=[feed.request])
    assert error.startswith("-1 ") and "upgrade" in error and feed.runs == 0


@NEWEST
@pytest.mark.parametrize("library", ["released java", "current java", "released node"])
def test_released_typed_programs_work_with_current_instances(released: Path, classes: str, library: str) -> None:
    path = f"{released}/programs:{classes if 'current' in library else released / 'library'}"
    program = [*JAVA_COMMAND, "-cp", path, "Typed"]
    if "node" in library:
        program = [require("node"), f"{released}/tests/languages/typed.mjs"]
    with cluster() as deployment:
        deployment.serve(script=f"exec: {shlex.join(program)} shop")
        called = subprocess.check_output([*program, gateway(deployment).url], text=True, timeout=120)
        assert called.split() == ["TAR", "5", "boats", "1.5", "MessageFailed"]


@NEWEST
def test_released_instance_and_gateway_run_current_typed_programs(released: Path, classes: str) -> None:
    program, script = [*JAVA_COMMAND, "-cp", classes, "Typed"], str(released / "released.py")
    with cluster() as deployment:
        deployment.start("run", f"exec: {shlex.join(program)} shop", script=script).wait_for("serves at")
        line = deployment.start("gateway", "--port", "0", script=script).wait_for("serves at")
        called = subprocess.check_output([*program, line.partition("serves at ")[2].split()[0]], text=True, timeout=120)
        assert called.split() == ["TAR", "5", "boats", "1.5", "MessageFailed"]


@OLDEST
@pytest.mark.parametrize("language", ["java", "node"])
def test_released_instance_runs_current_programs_but_refuses_a_ttl(released: Path, classes: str, language: str) -> None:
    """That release would otherwise ignore the ttl."""
    command = [*JAVA_COMMAND, "-cp", classes, "Odd"] if language == "java" else [require("node"), str(HERE / "odd.mjs")]
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        deployment.start("run", f"exec: {shlex.join(command)}", script=str(released / "released.py")).wait_for(
            "serves at"
        )
        assert int(client.call("odd.naps", b"0")) > 0
        assert json.loads(client.call("odd.identity", b""))["id"].endswith("/0")
        with pytest.raises(HandlerFailed, match="newer than release 0.2.0"):
            client.call("odd.expires", b"x")


@NEWEST
@pytest.mark.parametrize("language", ["java", "node"])
def test_released_instance_refuses_the_options_that_it_would_ignore(
    released: Path, classes: str, language: str
) -> None:
    command = [*JAVA_COMMAND, "-cp", classes, "Table"] if language == "java" else [require("node"), f"{HERE}/table.mjs"]
    with cluster() as deployment:
        running = deployment.start("run", f"exec: {shlex.join(command)}", script=str(released / "released.py"))
        assert running.wait() != 0 and "newer than release 0.4.0" in running.output


@pytest.mark.parametrize("release", list(RELEASES)[list(RELEASES).index("0.4.0") :])
def test_public_records_keep_their_components(release: str) -> None:
    """A record pattern lists all components, so it does not compile once another has been added."""
    print_files = [require("git"), "-C", JAVA / "src/main", "grep", "-h", ""]
    earlier = subprocess.run([*print_files, RELEASES[release]], capture_output=True, text=True)
    if earlier.returncode:
        pytest.skip(f"the history here does not have the release: {earlier.stderr.strip()}")
    before, now = (
        {" ".join(record.split()) for record in re.findall(r"public record \w+\([^)]*\)", sources)}
        for sources in (earlier.stdout, subprocess.check_output(print_files, text=True))
    )
    assert before and before - now == set()


@NEWEST
def test_java_accepts_and_writes_the_same_json_as_before_jackson(released: Path, classes: str, tmp_path: Path) -> None:
    """Valid values are corrupted in one place, by other values and by raw text."""
    library = released / "library"
    subprocess.run(["javac", "-cp", library, "-d", tmp_path, HERE / "Records.java"], check=True)
    texts = ["1.0", "1e2", "-0", "1e999", "1e39", "128", "1" * 4300, "1" * 4301, "NaN", "01", "[" * 200 + "]" * 200]
    texts += ["[" * 300 + "]" * 300, '"\\ud800"', '{"value":"a","more":{"value":1}}']
    texts += ['{"value":"a","value":"b"}', '{"value":1,"value":"b"}', '{"value":"a","value":1}']
    others = [None, ..., True, 0, 2**40, 1.5, "", " ", "0", "1.5", "true", "NaN", " SMALL", "small", "YQ", "a", "-_8="]
    others += ["A" * 22 + "==", "2024-02-29", "2024-02-29T00:00", "2024-02-29T00:00+02:00", [], [1], [None], ["a"]]
    others += [
        [2024, 2, 29],
        {},
        {"1": None},
        {"x": "SMALL"},
        {"k" * 60_000: ""},
        "\\xff",
    ]
    generate, cases = Generator(4), {}
    for value in (json.loads(encode_value(generate.all() | {"next": None})) for _ in range(3)):
        for path, _ in paths_in(value):
            cases |= {(path, repr(other)[:50]): json.dumps(replaced(value, path, other)) for other in others}
            cases |= {
                (path, text[:50]): json.dumps(replaced(value, path, "<>")).replace('"<>"', text) for text in texts
            }
        cases |= {("repeated keys", len(cases) + i): generate.with_repeated_keys(value) for i in range(50)}
    payloads = list(cases.values())
    seen = []
    for path in (f"{tmp_path}:{library}", classes):
        with simulated_client([*JAVA_COMMAND, "-cp", path, "Records"], "records") as client:
            outcomes = client.map(payloads, "records.all", ordered=True, errors="yield")
            seen.append([type(one) if isinstance(one, MessageFailed) else one for one in outcomes])
    assert [case for case, before, after in zip(cases, *seen, strict=True) if before != after] == []
    assert 0.05 < seen[0].count(MessageFailed) / len(payloads) < 0.95
