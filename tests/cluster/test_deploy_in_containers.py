"""The Dockerfile and the files in `deploy/` build, start, pass their health checks, serve calls and stop cleanly."""

from __future__ import annotations

import os
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import docker
import pyarrow.parquet
import pytest
import yaml
from docker.errors import APIError
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from palm import Client, Files
from tests.connectors.test_failing_requests import running_store, s3  # noqa: F401  # fixtures
from tests.support.cluster import cluster, wait_until
from tests.support.containers import etcd_image, free_port
from tests.support.tools import require

pytestmark = [pytest.mark.containers, pytest.mark.long]

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
START_S = 120.0
"""Containers start in any order, and restart if their registry is not up yet."""
POLL_INTERVAL_S = 1.0
"""For conditions that start a process or ask the engine each time."""
EARLY_HEALTH_CHECKS = {"services": {name: {"healthcheck": {"interval": "5s"}} for name in ("server", "gateway")}}
"""By default, Docker runs the first health check after 30 s."""
LIST_VERSIONS = """
from importlib.metadata import distributions
for one in distributions():
    print(f"{one.name}=={one.version}".lower().replace("_", "-"))
"""


def shout(url: str, token: str) -> bytes:
    """Call the server through the gateway. Return empty bytes if it is unreachable."""
    request = urllib.request.Request(f"{url}/call/shout.loud", b"hello", {"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return bytes(answer.read())
    except OSError:
        return b""


def test_compose_file_starts_a_working_cluster(image: str, tmp_path: Path) -> None:
    """The server answers through the gateway, health checks pass, and everything drains when stopped."""
    program = require("docker-compose")
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    shutil.copytree(ROOT / "examples/single", tmp_path / "examples/single")
    (tmp_path / "deploy/token").write_text("secret")
    (tmp_path / "early.yaml").write_text(yaml.safe_dump(EARLY_HEALTH_CHECKS))
    port = free_port()
    project, url = f"palm-test-{port}", f"http://127.0.0.1:{port}"
    of_project = {"label": f"com.docker.compose.project={project}"}
    variables = {**os.environ, "PALM_IMAGE": image, "PALM_PORT": str(port)}

    def compose(*words: str) -> str:
        command = [program, "-p", project, "-f", "deploy/compose.yaml", "-f", "early.yaml", *words]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def services() -> dict[str, Any]:
        found = engine.containers.list(all=True, filters=of_project)
        return {one.labels["com.docker.compose.service"]: one for one in found}

    def states() -> dict[str, Any]:
        return {name: one.attrs["State"] for name, one in services().items()}

    def are_well() -> bool:
        return all(state.get("Health", {}).get("Status", "healthy") == "healthy" for state in states().values())

    with closing(docker.from_env()) as engine:
        try:
            compose("up", "--detach", "--no-build")
            wait_until(lambda: shout(url, "secret") == b"HELLO!", START_S, lambda: compose("logs"), POLL_INTERVAL_S)
            wait_until(are_well, START_S, lambda: f"{states()}", POLL_INTERVAL_S)
            compose("stop")
            assert {name: state["ExitCode"] for name, state in states().items()} == dict.fromkeys(
                ("registry", "server", "gateway"), 0
            )
            assert b"shout is drained" in services()["server"].logs()
        finally:
            # This is `compose down --volumes`, which needs a second of CPU time to start.
            for container in services().values():
                container.remove(v=True, force=True)
            for leftover in (*engine.volumes.list(filters=of_project), *engine.networks.list(filters=of_project)):
                leftover.remove()


def test_image_runs_a_task_from_a_postgresql_journal_with_the_locked_versions(image: str, postgres_url: str) -> None:
    options = {"network_mode": "host", "environment": {"PALM_JOURNAL": postgres_url}, "detach": True}
    files = [f"{ROOT / 'examples/single'}:/app:ro"]
    with cluster() as made, closing(Client(journal=postgres_url)) as client, closing(docker.from_env()) as engine:
        server = engine.containers.run(image, ["run", "shout.py", "--etcd", made.endpoint], volumes=files, **options)
        try:
            task = client.enqueue("shout.loud", b"hello")
            wait_until(lambda: task.state == "done", START_S, lambda: str(server.logs()), POLL_INTERVAL_S)
            assert task.result() == b"HELLO!"
            installed = server.exec_run(["python", "-c", LIST_VERSIONS]).output.decode().split()
        finally:
            server.remove(force=True)
    unlocked = set(installed) - set((ROOT / "requirements.lock").read_text().split())
    assert [line.partition("==")[0] for line in unlocked] == ["palm-cluster"]


def test_image_runs_a_direct_job_from_s3_to_parquet_in_a_shared_folder(image: str, s3: Any, tmp_path: Path) -> None:  # noqa: F811  # the fixture
    """The image's user is not the client's."""
    s3.put("in.txt", b"boats\nharbour\n")
    (out := tmp_path / "out").mkdir()
    out.chmod(0o777)
    variables = {"AWS_ENDPOINT_URL": s3.url, "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    options = {"network_mode": "host", "environment": variables, "detach": True}
    files = [f"{ROOT / 'examples/single'}:/app:ro", f"{out}:{out}"]
    with cluster() as made, closing(docker.from_env()) as engine:
        allowed = ["--allow-files", f"s3://{s3.bucket}/", "--allow-files", str(out)]
        command = ["run", "shout.py", "--etcd", made.endpoint, *allowed]
        server = engine.containers.run(image, command, volumes=files, **options)
        try:
            with Client(made.endpoint, journal=f"sqlite:///{tmp_path}/journal.db", ready_timeout=START_S) as client:
                client.run("loud", s3.files("in.txt"), "shout.loud", into=Files(out / "{id}.parquet"), direct=True)
        finally:
            server.remove(force=True)
    assert pyarrow.parquet.read_table(out).to_pydict() == {"value": ["BOATS!", "HARBOUR!"]}


class Pod:
    """Runs a pod template's only container as a kubelet would, with its arguments, files, user and probes."""

    def __init__(self, name: str, spec: dict[str, Any], container: DockerContainer) -> None:
        self.name = name
        self._spec = spec
        self._made: dict[str, Any] = spec["containers"][0]
        self._container = container

    def waits_for_nothing(self) -> bool:
        """Return whether all init containers succeed."""
        wrapped = self._container.get_wrapped_container()
        return all(wrapped.exec_run(container["command"]).exit_code == 0 for container in self._spec["initContainers"])

    def passes(self, probe: str) -> bool:
        asked = self._made[probe]
        wrapped = self._container.get_wrapped_container()
        if "exec" in asked:
            try:
                return bool(wrapped.exec_run(asked["exec"]["command"]).exit_code == 0)
            except APIError as error:
                if error.status_code != HTTPStatus.CONFLICT:
                    raise
                return False  # the container has exited and not restarted yet
        try:
            with urllib.request.urlopen(self.url(asked["httpGet"]["port"]) + asked["httpGet"]["path"], timeout=1):
                return True
        except OSError:
            return False

    def url(self, port: int) -> str:
        wrapped = self._container.get_wrapped_container()
        wrapped.reload()
        (network,) = wrapped.attrs["NetworkSettings"]["Networks"].values()
        return f"http://{network['IPAddress']}:{port}"

    def stop(self) -> int:
        """Stop the container and return its exit code."""
        wrapped = self._container.get_wrapped_container()
        wrapped.stop(timeout=self._spec.get("terminationGracePeriodSeconds", 30))
        return int(wrapped.wait()["StatusCode"])

    def logs(self) -> str:
        return str(self._container.get_wrapped_container().logs(), errors="replace")


@contextmanager
def pod(network: Network, manifest: dict[str, Any], image: str, files: dict[str, Path]) -> Iterator[Pod]:
    """Run a pod. `files` maps volume names to folders."""
    name, spec = manifest["metadata"]["name"], manifest["spec"]["template"]["spec"]
    (made,) = spec["containers"]
    container = DockerContainer(image).with_network(network).with_network_aliases(name)
    words = [*made.get("command", ()), *made.get("args", ())]
    options = {"restart_policy": {"Name": "always"}, "read_only": made["securityContext"]["readOnlyRootFilesystem"]}
    if "command" in made:
        options["entrypoint"] = words.pop(0)
    container.with_kwargs(**options)
    container.with_command(words)
    for variable in made.get("env", ()):
        container.with_env(variable["name"], variable["value"])
    for volume in made["volumeMounts"]:
        if volume["name"] in files:
            container.with_volume_mapping(files[volume["name"]], volume["mountPath"])
        else:
            container.tmpfs[volume["mountPath"]] = "uid=1000,mode=1777"
    with container:
        yield Pod(name, spec, container)


def test_kubernetes_manifests_start_a_working_cluster(image: str, tmp_path: Path) -> None:
    """In any start order, pods become ready only once they have found each other. They drain on SIGTERM."""
    manifests = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
    workloads = {manifest["metadata"]["name"]: manifest for manifest in manifests if "template" in manifest["spec"]}
    for service in (manifest for manifest in manifests if manifest["kind"] == "Service"):
        labels = workloads[service["metadata"]["name"]]["spec"]["template"]["metadata"]["labels"]
        assert service["spec"]["selector"] == labels
    secret = tmp_path / "palm"
    secret.mkdir(mode=0o755)  # the kubelet's mode, since the container does not run as root
    (secret / "token").write_text("secret")
    files = {"server": ROOT / "examples/single", "token": secret}
    with Network() as network, ExitStack() as stack:
        gateway, server = (
            stack.enter_context(pod(network, workloads[name], image, files)) for name in ("gateway", "shout")
        )
        wait_until(lambda: gateway.passes("livenessProbe"), START_S, gateway.logs, every_s=POLL_INTERVAL_S)
        assert not gateway.passes("readinessProbe") and not server.passes("readinessProbe")
        etcd = stack.enter_context(pod(network, workloads["etcd"], etcd_image(), {}))
        for one in (etcd, gateway, server):
            wait_until(lambda one=one: one.passes("readinessProbe"), START_S, one.logs, every_s=POLL_INTERVAL_S)
        assert server.passes("startupProbe") and server.passes("livenessProbe") and server.waits_for_nothing()
        assert shout(gateway.url(8080), "secret") == b"HELLO!"
        assert (server.stop(), gateway.stop()) == (0, 0)
        assert "shout is drained" in server.logs()
