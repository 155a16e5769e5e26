"""The files in `deploy/`, checked without a container engine. `tests/cluster` runs them in containers."""

from __future__ import annotations

import configparser
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import yaml

from palm.cli.main import make_parser
from palm.wire import etcd as wire
from tests.support.etcd import call, etcd
from tests.support.tools import require

DEPLOY = Path(__file__).resolve().parents[1] / "deploy"


def workloads() -> dict[str, Any]:
    manifests = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return {manifest["metadata"]["name"]: manifest["spec"] for manifest in manifests if "template" in manifest["spec"]}


def etcd_flags() -> dict[str, str]:
    _, *flags = workloads()["etcd"]["template"]["spec"]["containers"][0]["command"]
    return dict(flag.split("=") for flag in flags)


def test_etcd_compacts_its_history_with_the_flags_of_the_manifest() -> None:
    """Only the retention is shortened, from minutes to a second."""
    flags = {name: value for name, value in etcd_flags().items() if not name.endswith(("-urls", "-dir"))}
    assert flags["--auto-compaction-retention"].endswith("m")
    flags["--auto-compaction-retention"] = "1s"
    with etcd("current", flags=[f"{name}={value}" for name, value in flags.items()]) as cluster:
        (member,) = cluster.members
        for _ in range(3):
            call(member.endpoint, wire.PUT, wire.PutRequest(key=b"k"))
        deadline = time.monotonic() + 60
        while not member.metric("etcd_debugging_mvcc_compact_revision") > 1:
            assert time.monotonic() < deadline, "etcd did not compact"
            time.sleep(0.1)


def test_the_etcd_volume_holds_the_quota_twice_and_the_log() -> None:
    """Defragmentation writes a second copy. The log has five segments of 64 MB and one that is preallocated."""
    (claim,) = workloads()["etcd"]["volumeClaimTemplates"]
    volume_bytes = int(claim["spec"]["resources"]["requests"]["storage"].removesuffix("Gi")) * 2**30
    assert 2 * int(etcd_flags()["--quota-backend-bytes"]) + 6 * 64_000_000 < volume_bytes


def test_containers_have_a_read_only_root_and_volumes_for_what_they_write() -> None:
    for name, workload in workloads().items():
        pod = workload["template"]["spec"]
        volumes = {volume["name"] for volume in pod.get("volumes", ())}
        volumes |= {volume["metadata"]["name"] for volume in workload.get("volumeClaimTemplates", ())}
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            mounts = {volume["mountPath"]: volume["name"] for volume in container["volumeMounts"]}
            assert container["securityContext"]["readOnlyRootFilesystem"], name
            assert set(mounts.values()) <= volumes, name
            assert set(mounts) >= ({"/data"} if name == "etcd" else {"/tmp", "/var/lib/palm"}), name


def test_the_startup_probe_gives_a_server_minutes_to_load() -> None:
    (server,) = workloads()["shout"]["template"]["spec"]["containers"]
    probe = server["startupProbe"]
    assert probe["exec"] == server["livenessProbe"]["exec"]
    assert probe["periodSeconds"] * probe["failureThreshold"] >= 300


def test_the_systemd_unit_runs_unprivileged_and_survives_the_loss_of_a_worker() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.read(DEPLOY / "palm.service")
    assert unit["Service"]["User"] != "root"
    assert unit["Service"]["OOMPolicy"] == "continue"
    assert unit["Install"]["WantedBy"] == "multi-user.target"


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "palm.service"
    unit.write_text((DEPLOY / "palm.service").read_text().replace("/srv/app/bin/palm", f'"{sys.executable}"'))
    done = subprocess.run([require("systemd"), "verify", "--man=no", unit], capture_output=True, text=True)
    assert done.returncode == 0 and "palm.service" not in done.stderr, done.stderr


def test_the_gateway_pod_keeps_serving_until_it_has_left_its_service_and_then_has_time_to_drain() -> None:
    pod = workloads()["gateway"]["template"]["spec"]
    program, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    drain_s = make_parser(["gateway"]).parse_args(pod["containers"][0]["args"]).drain
    assert program == "sleep" and 5 <= int(seconds) < pod["terminationGracePeriodSeconds"] - drain_s


def test_pods_meet_the_restricted_security_level() -> None:
    for name, workload in workloads().items():
        pod = workload["template"]["spec"]
        assert not pod.keys() & {"hostNetwork", "hostPID", "hostIPC"}, name
        for volume in pod.get("volumes", ()):
            assert volume.keys() <= {"name", "configMap", "secret", "emptyDir"}, name
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            context = pod["securityContext"] | container["securityContext"]
            assert context["runAsNonRoot"] and not context["allowPrivilegeEscalation"], name
            assert context["seccompProfile"] == {"type": "RuntimeDefault"}, name
            assert context["capabilities"] == {"drop": ["ALL"]}, name
            assert container["image"] == "palm" or context["runAsUser"] > 0, name  # PALM's image names its own user
