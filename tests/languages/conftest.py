"""Compiles the Java library, its examples and the test programs."""

from __future__ import annotations

import os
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
def classes(run_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the class path. The first process of a test run compiles everything, with warnings as errors."""
    require("java")
    require("maven")
    folder = run_folder / "classes"
    with open(f"{folder}.lock", "w") as lock:
        flock(lock, LOCK_EX)
        jackson = fetch_dependencies(JAVA / "pom.xml")
        if not folder.exists():
            _compile(tmp_path_factory.mktemp("compiled"), jackson).rename(folder)
    return f"{folder}:{jackson}"


def fetch_dependencies(pom: Path) -> str:
    """Return the class path of a Maven project's dependencies."""
    fetched = subprocess.run(["bash", JAVA / "fetch_dependencies.sh", pom], capture_output=True, text=True)
    if fetched.returncode:
        print(fetched.stderr)
        (pytest.fail if os.environ.get("CI") else pytest.skip)("Maven cannot download Jackson")
    return ":".join(sorted(map(str, Path(fetched.stdout.strip()).glob("*.jar"))))


def compile_programs(path: str, folder: Path, *sources: Path) -> str:
    """Compile programs that are not among `classes`, and return their class path."""
    options = [*(f"-J{option}" for option in JVM_OPTIONS), "-proc:none", "-parameters"]
    subprocess.run(["javac", *options, "-cp", path, "-d", folder, *sources], check=True)
    return f"{folder}:{path}"


def _compile(folder: Path, path: str) -> Path:
    sources = [*(JAVA / "src/main/java").rglob("*.java"), *(JAVA / "examples").glob("*.java"), *HERE.glob("*.java")]
    if is_expected("junit"):
        path = ":".join([path, *map(str, JUNIT)])
        sources += [*(JAVA / "junit/src").rglob("*.java"), *(HERE / "junit").glob("*.java")]
    lint = "-Xlint:all,-path"  # one of Debian's jars refers to a missing jar
    options = [*(f"-J{option}" for option in JVM_OPTIONS), "-proc:none", "--release", "17", lint, "-Werror"]
    subprocess.run(["javac", *options, "-cp", path, "-d", folder, *sources], check=True)
    return folder
