"""A machine that loses the address on which its servers listen, but still reaches the registry."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.hosts.network import network
from tests.support.cluster import LETTERS, START_S, wait_until

WARNING = "which this machine no longer has"


def test_only_an_address_that_palm_has_chosen_fails_readiness_while_it_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ip(*words: str) -> None:
        subprocess.run(["ip", "-n", box.namespace, "address", *words, "dev", "eth0"], check=True)

    def unready() -> list[str]:
        lines = box.palm("health", "--ready").stdout.splitlines()
        return [line.split()[0] for line in lines if not line.endswith("takes messages")]

    log = tmp_path / "log"
    with (
        tempfile.TemporaryDirectory() as folder,
        tempfile.TemporaryDirectory() as other_folder,
        network("box", "registry") as hosts,
        log.open("ab") as file,
    ):
        box, registry = hosts.values()
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setenv("PALM_ETCD", f"{registry.ip}:2379")
        registry.start_palm("registry", "--host", registry.ip, log=file)
        wait_until(lambda: box.palm("ps").returncode == 0, START_S, log.read_text)
        for name, *options in ["chosen"], ["given", "--ip", box.ip], ["advertised", "--advertise", box.ip]:
            box.start_palm("run", LETTERS, "--name", name, *options, log=file)
        wait_until(lambda: box.palm("health").stdout.count("takes messages") == 3, START_S, log.read_text)

        ip("delete", f"{box.ip}/24")
        ip("add", f"{box.ip}00/24")
        wait_until(lambda: WARNING in log.read_text(), START_S, log.read_text)
        wait_until(lambda: unready() == ["chosen"], 2 * START_S, log.read_text)
        assert box.palm("health").returncode == 0
        assert WARNING in box.palm("why", "instances/chosen").stdout
        monkeypatch.setenv("TMPDIR", other_folder)  # another machine does not have the sockets of the probes
        wait_until(lambda: "its machine no longer has" in registry.palm("why").stdout, 2 * START_S, log.read_text)
        monkeypatch.setenv("TMPDIR", folder)

        ip("add", f"{box.ip}/24")
        wait_until(lambda: unready() == [], 2 * START_S, log.read_text)
        wait_until(lambda: "no longer has" not in registry.palm("why").stdout, 2 * START_S, log.read_text)
    assert log.read_text().count(WARNING) == 1
