"""Compiles the Java library, its examples and the test programs. Without a JDK, the tests are skipped except in CI."""

from __future__ import annotations

import subprocess
from fcntl import LOCK_EX, flock
from pathlib import Path

import pytest

from tests.support.tools import is_expected, require

HERE = Path(__file__).parent
JAVA = HERE.parents[1] / "java"
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xms64m", "-Xmn16m"]
"""A JVM that runs briefly uses less CPU time if it compiles little and reuses a small heap."""
JVM_OPTIONS += ["-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"]  # all classes come from javac
JAVA_COMMAND = ["java", *JVM_OPTIONS, "-XX:CompileThresholdScaling=10"]

JUNIT = [
    Path("/usr/share/java", f"{name}.jar")
    for name in (
        "junit-jupiter-api", "junit-jupiter-engine", "junit-platform-commons", "junit-platform-console",
        "junit-platform-engine", "junit-platform-launcher", "junit-platform-reporting", "opentest4j", "apiguardian-api",
        "picocli",
    )
]  # fmt: skip
"""The JUnit jars, at Debian's paths."""


@pytest.fixture(scope="package")
def classes(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the class path. The first process of a test run compiles everything, with warnings as errors."""
    require("java")
    folder = tmp_path_factory.getbasetemp() / "classes"
    with open(f"{folder}.lock", "w") as lock:
        flock(lock, LOCK_EX)
        if not folder.exists():
            _compile(tmp_path_factory.mktemp("compiled")).rename(folder)
    return str(folder)


def _compile(folder: Path) -> Path:
    sources = [*(JAVA / "src/main/java").rglob("*.java"), *(JAVA / "examples").glob("*.java"), *HERE.glob("*.java")]
    path = ""
    if is_expected("junit"):
        path = ":".join(map(str, JUNIT))
        sources += [*(JAVA / "junit/src").rglob("*.java"), *(HERE / "junit").glob("*.java")]
    lint = "-Xlint:all,-path"  # one of Debian's jars refers to a missing jar
    options = [*(f"-J{option}" for option in JVM_OPTIONS), "-proc:none", "--release", "17", lint, "-Werror"]
    subprocess.run(["javac", *options, "-cp", path, "-d", folder, *sources], check=True)
    return folder
