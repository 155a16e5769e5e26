"""The Java and JavaScript libraries of the previous release with the current instances, and the reverse."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from palm import Client, MessageFailed
from palm.core.release import OLDEST_PEER, RELEASE, old_peer_refusal
from palm.payloads.codecs import encode_value
from tests.languages.callers import caller_process
from tests.languages.conftest import HERE, JAVA, JAVA_COMMAND, compile_programs
from tests.languages.generated_values import Generator, paths_in, replaced
from tests.languages.test_typed import simulated_client
from tests.released.trees import COMMITS, PREVIOUS, extract, script_of
from tests.support.cluster import cluster
from tests.support.tools import require

LANGUAGES = pytest.mark.parametrize("language", ["java", "node"])
LIBRARIES = pytest.mark.parametrize("library", ["previous java", "current java", "previous node"])


@pytest.fixture(scope="module")
def previous(classes: str, run_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The previous release's files, with its Java library compiled into `library` and its programs into `programs`."""
    script_of(PREVIOUS, run_folder)  # skips the test if the history lacks the release
    folder = tmp_path_factory.mktemp("previous")
    extract(PREVIOUS, folder, "java", "javascript", "tests/languages")
    typed = folder / "tests/languages/Typed.java"
    unservable = r"@PalmFunction.*\s+(private )?void (forgotten|shadow)\(.*"  # the current library refuses these
    typed.write_text(re.sub(unservable, "", typed.read_text()))
    programs = [folder / f"tests/languages/{name}.java" for name in ("Odd", "Caller", "Typed", "Records")]
    compile_programs(jackson_of(classes), folder / "programs", *folder.glob("java/src/main/**/*.java"), *programs)
    (folder / "library").mkdir()
    (folder / "programs/io").rename(folder / "library/io")
    return folder


def jackson_of(classes: str) -> str:
    return classes.partition(":")[2]


def previous_program(name: str, library: str, previous: Path, classes: str) -> list[str]:
    """Return the command of a program of the previous release. Java's is not compiled again for the current library."""
    if "node" in library:
        return [require("node"), f"{previous}/tests/languages/{name.lower()}.mjs"]
    path = classes if "current" in library else f"{previous}/library:{jackson_of(classes)}"
    return [*JAVA_COMMAND, "-cp", f"{previous}/programs:{path}", name]


def current_program(name: str, language: str, classes: str) -> list[str]:
    if language == "node":
        return [require("node"), f"{HERE}/{name.lower()}.mjs"]
    return [*JAVA_COMMAND, "-cp", classes, name]


def assert_programs_work(program: Callable[[str], list[str]], script: str = "") -> None:
    """Run servers and clients with the `palm run` and the gateway of `script`, or else of the working tree."""
    palm = {"script": script} if script else {}
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        odd, typed = shlex.join(program("Odd")), shlex.join(program("Typed"))
        for arguments in [f"exec: {odd}"], [f"exec: {odd}", "--name", "other"], [f"exec: {typed} shop"]:
            deployment.start("run", *arguments, **palm).wait_for("serves at")
        assert client.call("odd.asks", b"tar") == b"tar HandlerFailed tar 4 a x 1 None 1"
        assert list(client.stream("odd.words", b"two boats", headers={"user": "ann"})) == [b"two", b"boats"]
        line = deployment.start("gateway", "--port", "0", **palm).wait_for("serves at")
        url = line.partition("serves at ")[2].split()[0]
        with caller_process(program("Caller")) as callers:
            for mode in ("job", "calls"):
                assert callers.run(url, mode, "odd.echo", lines=["x"])[0] == "0 x"
        printed = subprocess.check_output([*program("Typed"), url], text=True, timeout=120)
        assert printed.split() == ["TAR", "5", "boats", "1.5", "MessageFailed"]


@pytest.mark.long
@LIBRARIES
def test_previous_programs_work_with_current_instances(previous: Path, classes: str, library: str) -> None:
    assert_programs_work(lambda name: previous_program(name, library, previous, classes))


@pytest.mark.long
@LANGUAGES
def test_current_programs_work_with_previous_instances(classes: str, language: str, run_folder: Path) -> None:
    assert_programs_work(lambda name: current_program(name, language, classes), script_of(PREVIOUS, run_folder))


@pytest.mark.long
@LANGUAGES
def test_library_refuses_an_instance_with_an_older_revision(classes: str, language: str, run_folder: Path) -> None:
    command, script = shlex.join(current_program("Odd", language, classes)), script_of(COMMITS["0.4.0"], run_folder)
    version = RELEASE.replace(".dev0", "-SNAPSHOT" if language == "java" else "-dev.0")
    with cluster() as deployment:
        running = deployment.start("run", f"exec: {command}", script=script)
        assert running.wait() != 0
        assert old_peer_refusal("`palm run`").replace(RELEASE, version) in running.output


@pytest.mark.parametrize(
    ("file", "suffix"), [("java/src/main/java/io/palm/Release.java", "-SNAPSHOT"), ("javascript/release.js", "-dev.0")]
)
def test_library_names_this_release_and_the_oldest_peer(file: str, suffix: str) -> None:
    source = (JAVA.parent / file).read_text()
    assert f'VERSION = "{RELEASE.replace(".dev0", suffix)}";' in source and f'OLDEST_PEER = "{OLDEST_PEER}";' in source


def test_public_records_keep_their_components() -> None:
    """A record pattern lists all components, so it does not compile once another has been added."""
    print_files = [require("git"), "-C", JAVA / "src/main", "grep", "-h", ""]
    earlier = subprocess.run([*print_files, PREVIOUS], capture_output=True, text=True)
    if earlier.returncode:
        pytest.skip(f"the history here does not have the release: {earlier.stderr.strip()}")
    before, now = (
        {" ".join(record.split()) for record in re.findall(r"public record \w+\([^)]*\)", sources)}
        for sources in (earlier.stdout, subprocess.check_output(print_files, text=True))
    )
    assert before and before - now == set()


@pytest.mark.long
def test_java_accepts_and_writes_the_same_json_as_the_previous_release(previous: Path, classes: str) -> None:
    """Valid values are corrupted in one place, by other values and by raw text."""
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
    for library in "previous java", "current java":
        with simulated_client(previous_program("Records", library, previous, classes), "records") as client:
            outcomes = client.map(payloads, "records.all", ordered=True, errors="yield")
            seen.append([type(one) if isinstance(one, MessageFailed) else one for one in outcomes])
    assert [case for case, before, after in zip(cases, *seen, strict=True) if before != after] == []
    assert 0.05 < seen[0].count(MessageFailed) / len(payloads) < 0.95
