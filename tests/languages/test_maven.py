"""The jars as Maven builds them, and the Spring Boot example that depends on them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

from palm import Client, HandlerFailed
from tests.gateway.conftest import gateway
from tests.languages.conftest import HERE, JAVA, JAVA_COMMAND, JVM_OPTIONS
from tests.languages.test_typed import ORDER, simulated_client
from tests.support.cluster import cluster
from tests.support.tools import require

SHOP = JAVA.parent / "examples/spring_shop"
MODULES = """<project><modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>all</artifactId><version>1</version><packaging>pom</packaging>
  <modules><module>java</module><module>java/junit</module><module>shop</module></modules>
</project>"""

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def built(classes: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder in which Maven has built all three projects, and run the example's test with Spring's JUnit."""
    folder = tmp_path_factory.mktemp("maven")
    for source, name in ((JAVA, "java"), (SHOP, "shop")):
        shutil.copytree(source, folder / name, ignore=shutil.ignore_patterns("target", "WordsTest.java"))
    (folder / "pom.xml").write_text(MODULES)
    palm = folder / "palm"
    palm.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m palm "$@"\n')
    palm.chmod(0o755)
    command = [require("maven"), "--batch-mode", "-Dmaven.javadoc.skip", f"-Dpalm.command={palm}", "package"]
    environment = os.environ | {"MAVEN_OPTS": " ".join(JVM_OPTIONS)}
    maven = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert maven.returncode == 0, maven.stdout[-5000:] + maven.stderr
    assert "Tests run: 1, Failures: 0, Errors: 0, Skipped: 0" in maven.stdout
    return folder


def test_standalone_jar_is_enough_to_compile_and_run_a_program(built: Path, tmp_path: Path) -> None:
    [jar] = built.glob("java/target/*-standalone.jar")
    subprocess.run(["javac", "-cp", jar, "-d", tmp_path, HERE / "Typed.java"], check=True)
    with simulated_client([*JAVA_COMMAND, "-cp", f"{tmp_path}:{jar}", "Typed"]) as client:
        assert client.call("shop.order", ORDER, returns=dict) == ORDER


def test_spring_example_validates_orders_and_enqueues_a_task_for_python(built: Path) -> None:
    journal = f"sqlite:///{built}/shop.db"
    order = {"item": "tar", "count": 2, "pickup": datetime(2030, 1, 2, 9, 30)}
    with cluster() as made, Client(made.endpoint, timeout=60, journal=journal) as client:
        made.serve("--journal", journal, script=str(SHOP / "receipts.py"))
        url = gateway(made, "--journal", journal).url
        made.serve(script=f"exec: {' '.join(JAVA_COMMAND)} -jar {built}/shop/target/shop.jar --palm.gateway={url}")
        id = client.call("orders.place", order, returns=str)
        assert client.task(id).result(returns=str) == "2 x tar, ready on 2030-01-02 at 09:30"
        with pytest.raises(HandlerFailed, match="must be greater than 0"):
            client.call("orders.quote", order | {"count": 0})
