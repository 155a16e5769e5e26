"""Securing a running cluster, after which etcd users determine who may call, serve and operate."""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import logging
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import httpx
import pytest
from zmq.utils import z85

from palm import Client
from palm.client.client import Client as PlainClient
from palm.core.peers.address import without_key
from palm.errors import AuthRefused, BadRequest, MessageFailed, PalmError, WaitTimeout
from palm.gateway.tasks import TaskRoutes
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.transport import ZmqTransport
from palm.runtime.security.secure_mode import security
from palm.wire.secure_record import MemberRecord
from tests.conformance.ports.transport import Inbox
from tests.gateway.conftest import gateway
from tests.support.cluster import LETTERS, Cluster, Running, cluster, palm, wait_until
from tests.support.etcd import ROOT_PASSWORD, etcd_with_auth, free_ports, wheel_program
from tests.support.etcd import Cluster as Etcd

PASSWORD = "one-for-all"
GUARDED = """\
import gc
import palm
from palm.net.zmq.keys import KeyPair

class Ledger(palm.RegisteredServer):
    @palm.function(callers=["billing"])
    def post(self, entry: bytes) -> bytes:
        return entry

    def caller(self, message: bytes) -> str:
        return f"<{self.message.caller}>"

    def keep(self, value: bytes) -> bytes:
        self.store.put("key", value)
        return self.store.get("key") or b""

    def secrets(self, message: bytes) -> bytes:
        gc.unfreeze()  # else the collector does not know what was there at the start
        return b" ".join(one._secret for one in gc.get_objects() if isinstance(one, KeyPair))

palm.run_server(Ledger, "ledger")
"""
SLOW = """
import time, palm

class Letters(palm.RegisteredServer):
    def step(self, message):
        time.sleep(0.05)
        return message
"""


def test_cluster_is_secured_and_reopened_under_load(tmp_path: Path) -> None:
    """At-most-once messages keep flowing in order without failures, and `status` reports each state. A server with a
    fixed port gets it back in the end.
    """
    [port] = free_ports(1)
    (script := tmp_path / "slow.py").write_text(SLOW)
    with cluster() as made:
        servers = [made.serve(script=str(script)), made.serve("--port", str(port), script=str(script))]
        with Client(made.endpoint) as client:
            stop: list[str] = []

            def numbers() -> Iterator[bytes]:
                number = 0
                while not stop:
                    yield b"%d" % number
                    number += 1

            job = client.job(numbers(), "letters.step", ordered=True, at_most_once=True, window=50)
            results = enumerate(client.submit(job))
            states = []
            for verb in ("on", "off"):
                change = made.start("secure", verb)
                while change.process.poll() is None:
                    number, result = next(results)
                    assert result == b"%d" % number
                assert change.wait() == 0, change.output
                states.append(client.operate(security))
                wait_for_port(client, port)
                assert made.palm("secure", "status").returncode == (0 if verb == "on" else 1)
            stop.append("now")
            assert all(result == b"%d" % number for number, result in results)
        assert [(one.state, len(one.guarded), len(one.open)) for one in states] == [("on", 2, 0), ("open", 0, 2)]
        assert states[0].members.keys() <= {MemberRecord("operators"), MemberRecord("clients")}
        assert all(server.process.poll() is None for server in servers)


def wait_for_port(client: PlainClient, port: int) -> None:
    """Wait until the registry shows an instance on `port`."""
    wait_until(
        lambda: any(one.address.endswith(f":{port}") for one in client.instances()), 10, lambda: "nobody is there"
    )


@pytest.fixture(scope="module")
def users() -> Iterator[Etcd]:
    """An etcd with a user for each of PALM's roles."""
    with etcd_with_auth() as etcd, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{Path(wheel_program('etcdctl')).parent}:{os.environ['PATH']}")
        patch.setenv("PALM_ETCD_PASSWORD", ROOT_PASSWORD)
        made = Cluster(Path("/nowhere"), etcd.endpoints[0])
        done = made.palm("secure", "roles", "--server", "ledger", "--apply", "--user", "root")
        assert done.returncode == 0, done.stderr
        patch.setenv("PALM_ETCD_PASSWORD", PASSWORD)
        root = f"root:{ROOT_PASSWORD}"
        roles = {"caller": "call", "leaver": "call", "web": "call", "ledger": "serve-ledger", "operator": "operate"}
        for user, role in roles.items():
            etcd.etcdctl("user", "add", f"{user}:{PASSWORD}", user=root)
            etcd.etcdctl("user", "grant-role", user, f"palm-palm-{role}", user=root)
        yield etcd


@pytest.fixture(scope="module")
def start_ledger(users: Etcd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], Running]]:
    """A function that returns the server of a secure cluster, and starts one if the last one has exited."""
    folder, servers = tmp_path_factory.mktemp("ledger"), list[Running]()
    made = Cluster(folder, users.endpoints[0])
    (folder / "ledger.py").write_text(GUARDED)
    users.etcdctl("put", "/palm/palm/secure", '{"state": "on"}', user=f"root:{ROOT_PASSWORD}")

    def start() -> Running:
        if not servers or servers[-1].process.poll() is not None:
            servers.append(made.serve("--user", "ledger", script=str(folder / "ledger.py")))
        return servers[-1]

    yield start
    made.end()


@pytest.fixture
def ledger(start_ledger: Callable[[], Running]) -> Running:
    return start_ledger()


def member(users: Etcd, user: str, **options: str) -> PlainClient:
    return Client(users.endpoints[0], user=user, password=PASSWORD, timeout=20, **options)  # type: ignore[arg-type]


@pytest.mark.short
def test_member_permissions_follow_its_etcd_user(users: Etcd, ledger: Running) -> None:
    """A caller cannot read logs or stores, drain, or call restricted functions. An operator can."""
    with member(users, "caller") as caller, member(users, "operator") as operator:
        assert caller.call("ledger.keep", b"value") == b"value"  # the server's own functions use its store
        with pytest.raises(PalmError, match="restricted to operators and ledger"):
            caller.store("ledger").get("key")
        with pytest.raises(MessageFailed, match="restricted to operators and ledger"):
            caller.call("ledger._log_query", b"")
        with pytest.raises(MessageFailed, match="restricted to operators and billing, ledger"):
            caller.call("ledger.post", b"1")
        with pytest.raises(BadRequest, match="only operators may drain"):
            caller.drain("ledger")
        assert operator.store("ledger").get("key") == b"value"
        assert json.loads(operator.call("ledger._log_query", b"")) is not None
        assert operator.call("ledger.post", b"1") == b"1"
        assert [one.left for one in operator.drain("ledger")] == [True]
    assert ledger.wait() == 0


def test_gateway_accepts_only_tasks_that_it_could_call(users: Etcd, ledger: Running, tmp_path: Path) -> None:
    made, journal = Cluster(tmp_path, users.endpoints[0]), f"sqlite:///{tmp_path}/journal.db"
    old = {"server": "old", "peer": "a" * 20, "address": f"tcp://127.0.0.1:{free_ports(1)[0]}", "functions": ["f"]}
    with member(users, "web") as web:
        old["key"] = without_key(web.instances()[0].address)[1]
    users.etcdctl("put", f"/palm/palm/instances/old/{old['peer']}", json.dumps(old), user=f"root:{ROOT_PASSWORD}")
    try:
        url = gateway(made, "--user", "web", "--journal", journal).url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http, Client(journal=journal) as client:
            statuses = {"ledger.post": 403, "ledger.caller,ledger.post": 403, "ledger._log_query": 403, "old.f": 403}
            for route, status in (statuses | {"ledger.later": 404, "unseen.f": 503}).items():
                assert http.post(f"/enqueue/{route}").status_code == status
                assert http.put("/schedules/s", params={"cron": "@daily", "route": route}).status_code == status
            assert client.tasks() == [] and client.schedules() == []
            client.enqueue("ledger.post", id="theirs").cancel()
            assert http.post("/tasks/theirs/replay").status_code == 403
            parent = client.enqueue("ledger.caller", id="ours")
            dependent = client.enqueue("ledger.post", after=client.enqueue("ledger.caller", after=parent))
            parent.cancel()
            assert http.post("/tasks/ours/replay").status_code == 403 and dependent.state == "failed"
            ledger.interrupt()
            ledger.wait()
            routes = "ledger.caller", "ledger.caller", "ledger.keep"
            answers = [http.post(f"/enqueue/{route}", headers={"Idempotency-Key": "k"}) for route in routes]
            assert [answer.status_code for answer in answers] == [202, 202, 422]
    finally:
        made.end()
        users.etcdctl("del", f"/palm/palm/instances/old/{old['peer']}", user=f"root:{ROOT_PASSWORD}")


TASK_ROUTES = {
    # request: the statuses for the tokens read, call and operator, and for call if `callers=` excludes the gateway
    "POST /enqueue/{route}": (403, 202, 403, 403),
    "POST /enqueue/ledger.caller?after={id}": (403, 202, 403, 403),
    "GET /tasks": (200, 403, 200, 403),
    "GET /task?id={id}": (200, 403, 200, 403),
    "POST /task/replay?id={id}": (403, 403, 200, 403),
    "POST /tasks/pause?target=other": (403, 403, 200, 403),
    "POST /tasks/resume": (403, 403, 200, 403),
    "POST /tasks/cancel?server=other": (403, 403, 200, 403),
    "POST /tasks/replay?key={id}": (403, 403, 200, 403),
    "POST /tasks/run-now?key={id}": (403, 403, 200, 403),
    "POST /tasks/delete?state=failed&key={id}": (403, 403, 200, 403),
    "GET /tasks/{id}": (403, 200, 200, 403),
    "GET /tasks/{id}/result": (403, 410, 410, 403),
    "POST /tasks/{id}/cancel": (403, 200, 200, 403),
    "POST /tasks/{id}/replay": (403, 202, 202, 403),
    "DELETE /tasks/{id}": (403, 204, 204, 403),
    "GET /schedules": (200, 403, 200, 403),
    "PUT /schedules/new?cron=@daily&route={route}": (403, 200, 403, 403),
    "PUT /schedules/{id}?cron=@daily&route=ledger.caller": (403, 200, 403, 403),
    "DELETE /schedules/{id}": (403, 204, 204, 403),
}


def test_every_task_route_against_every_role(users: Etcd, ledger: Running, tmp_path: Path) -> None:
    made, journal, options = Cluster(tmp_path, users.endpoints[0]), f"sqlite:///{tmp_path}/journal.db", []
    for role in "read", "call", "operator":
        (tmp_path / role).write_text(role * 8)
        options += f"--{role}-token-file", str(tmp_path / role)
    assert len(TASK_ROUTES) == len(TaskRoutes(None, None, None).routes()) + 2  # two routes also name existing things
    ids = map(str, itertools.count())

    def status(request: str, role: str, route: str) -> int:
        client.enqueue(route, id=(id := next(ids))).cancel()
        assert client.enqueue(route, key=id, expires=0).state == "failed"
        client.every("@daily", route, name=id)
        headers = {"Authorization": f"Bearer {role * 8}"}
        return http.request(*request.format(id=id, route=route).split(), headers=headers).status_code

    try:
        url = gateway(made, "--user", "web", "--journal", journal, *options).url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http, Client(journal=journal) as client:
            assert status("POST /enqueue/{route}", "call", "ledger.caller") == 202  # the gateway now knows the server
            for request, (read, call, operator, excluded) in TASK_ROUTES.items():
                found = [status(request, role, "ledger.caller") for role in ("read", "call", "operator")]
                assert found == [read, call, operator], request
                found = [status(request, role, "ledger.post") for role in ("read", "call", "operator")]
                assert found == [read, excluded, 403 if "replay" in request else operator], request
            assert status("DELETE /tasks/{id}", "call", "unseen.post") == 204
    finally:
        made.end()


def test_named_caller_needs_write_access_to_its_name(users: Etcd, ledger: Running) -> None:
    """With `callers=["billing"]`, claiming the name is not enough without the permission in etcd."""
    with (
        member(users, "caller", name="billing") as liar,
        pytest.raises(MessageFailed, match="this client may not call"),
    ):
        liar.call("ledger.post", b"1")
    root = f"root:{ROOT_PASSWORD}"
    users.etcdctl("role", "add", "billing", user=root)
    grant = ("role", "grant-permission", "billing", "--prefix", "readwrite", "/palm/palm/callers/billing/")
    users.etcdctl(*grant, user=root)
    users.etcdctl("user", "grant-role", "caller", "billing", user=root)
    with member(users, "caller", name="billing") as billing:
        assert billing.call("ledger.post", b"1") == b"1"
        assert billing.call("ledger.caller", b"") == b"<billing>"
    with member(users, "caller", name="payroll") as liar:
        assert liar.call("ledger.caller", b"") == b"<>"


def test_user_that_cannot_write_its_record_is_not_a_member(users: Etcd, ledger: Running, tmp_path: Path) -> None:
    """Unauthorized clients and servers get an error at once, and others are unaffected."""
    root = f"root:{ROOT_PASSWORD}"
    users.etcdctl("role", "add", "reads", user=root)
    users.etcdctl("role", "grant-permission", "reads", "--prefix", "read", "/palm/palm/", user=root)
    users.etcdctl("user", "add", f"reader:{PASSWORD}", user=root)
    users.etcdctl("user", "grant-role", "reader", "reads", user=root)
    with member(users, "caller") as caller:
        with pytest.raises(AuthRefused, match="permission denied"), member(users, "reader") as reader:
            reader.call("ledger.keep", b"stranger")
        made = Cluster(tmp_path, users.endpoints[0])
        served = made.palm("run", LETTERS, "--name", "ledger", "--user", "caller")
        assert served.returncode == 1 and b"permission denied" in served.stderr
        assert b"needs the role palm-palm-serve-ledger" in served.stderr
        assert caller.call("ledger.keep", b"value") == b"value"


def test_peer_without_a_record_cannot_connect(users: Etcd, ledger: Running) -> None:
    """The stranger knows the server's ids, address, public key and protocol."""
    with member(users, "caller") as caller:
        [instance] = caller.instances()
        assert without_key(instance.address)[1]

        async def try_to_connect(address: str) -> None:
            keys, inbox = KeyPair(), Inbox()
            transport = ZmqTransport(keys.peer, None, keys)
            transport.start(inbox)
            transport.connect(instance.peer, address)
            transport.send(instance.peer, (b"hello",))
            while not inbox.arrivals:
                await asyncio.sleep(0.01)
            assert inbox.returned(instance.peer, "unreachable") == [(b"hello",)]
            await transport.aclose()

        for address in (instance.address, without_key(instance.address)[0]):
            asyncio.run(try_to_connect(address))
        assert caller.call("ledger.keep", b"value") == b"value"


def test_revoked_client_is_cut_off_while_connected(users: Etcd, ledger: Running) -> None:
    """After its record is deleted, its next call times out with an explanation, and others are still served. If its
    user is deleted too, etcd does not notify it.
    """
    with member(users, "leaver") as revoked, member(users, "caller") as other:
        assert revoked.call("ledger.keep", b"before") == b"before"
        key = f"/palm/palm/clients/{revoked.connect().host.transport.peer}"
        users.etcdctl("del", key, user=f"root:{ROOT_PASSWORD}")
        time.sleep(1)  # the guarantee is one second after the deletion
        with pytest.raises(WaitTimeout, match=f"its record {key} was deleted"):
            revoked.call("ledger.keep", b"after", timeout=2)
        users.etcdctl("user", "delete", "leaver", user=f"root:{ROOT_PASSWORD}")
        with pytest.raises(WaitTimeout, match="this client may have been revoked: etcd at .* refused"):
            revoked.call("ledger.keep", b"after", timeout=1)
        assert other.call("ledger.keep", b"other") == b"other"


def test_revoke_disconnects_an_operator_and_nobody_else(
    users: Etcd, ledger: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user loses every role that reaches into the namespace, whatever its name, and keeps the others."""
    etcdctl = partial(users.etcdctl, user=f"root:{ROOT_PASSWORD}")
    etcdctl("user", "add", f"ann:{PASSWORD}")
    etcdctl("role", "add", "billing-app")
    etcdctl("role", "grant-permission", "billing-app", "--prefix", "readwrite", "/palm/palm2/")
    for role in ("palm-palm-operate", "palm", "billing-app"):
        etcdctl("user", "grant-role", "ann", role)
    revoke = partial(Cluster(tmp_path, users.endpoints[0]).palm, "secure", "revoke")
    denied = revoke("ann", "--user", "operator")
    assert denied.returncode == 1 and b"role root" in denied.stderr
    monkeypatch.setenv("PALM_ETCD_PASSWORD", ROOT_PASSWORD)
    with member(users, "ann") as ann, member(users, "caller") as other:
        assert other.call("ledger.keep", b"secret") == ann.store("ledger").get("key") == b"secret"
        done = revoke("ann", "--user", "root", "--json", "--wait", "8")  # others must answer even on a busy machine
        assert json.loads(done.stdout) == {
            "user": "ann",
            "roles": ["palm", "palm-palm-operate"],
            "removed": [f"/palm/palm/operators/{ann.connect().host.transport.peer}"],
        }
        assert other.call("ledger.keep", b"other") == b"other"
        with pytest.raises(WaitTimeout, match="revoked"):
            ann.call("ledger.keep", b"after", timeout=1)
    misspelled = revoke("anne", "--user", "root")
    assert misspelled.returncode == 1 and b"etcd has no user 'anne'" in misspelled.stderr


def test_health_fails_once_a_changed_password_has_removed_a_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PALM_ETCD_PASSWORD", "secret")
    with etcd_with_auth("current") as etcd:
        made = Cluster(tmp_path, etcd.endpoints[0])
        try:
            name = f"rotated-{os.getpid()}"
            server = made.serve("--user", "palm", "--name", name)
            wait_until(lambda: palm("health", name).returncode == 0, 30, lambda: server.output)
            etcd.etcdctl("user", "passwd", "palm", "--interactive=false", user=f"root:{ROOT_PASSWORD}", stdin="new\n")
            assert "invalid user ID or password" in server.wait_for("cannot be discovered")
            health = palm("health", name)
            assert health.returncode == 1 and b"is no longer registered" in health.stdout
        finally:
            made.end()


def test_secret_key_never_leaves_the_process(
    users: Etcd, ledger: Running, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """No encoding of a client's or server's key appears in the registry, logs, recordings, errors, arguments,
    environment or CLI output.
    """
    with caplog.at_level(logging.DEBUG), member(users, "caller", record=str(tmp_path / "tape")) as caller:
        with pytest.raises(PalmError) as refused:
            caller.call("ledger.post", b"1")
        told = f"{refused.value!r}{refused.getrepr(showlocals=True)}"
        registry = users.etcdctl("get", "--prefix", "", user=f"root:{ROOT_PASSWORD}")
        shown = Cluster(tmp_path, users.endpoints[0]).palm("ps", "--json", "--user", "operator").stdout
        with member(users, "operator") as operator:
            shown += operator.call("ledger._stats", b"") + operator.call("ledger._log_query", b"")
        assert shown.count(b"ledger") > 2, shown
        process = [Path(f"/proc/{ledger.pid}/{file}").read_bytes() for file in ("cmdline", "environ")]
        seen = b"".join([f"{registry}{caplog.text}{ledger.output}{told}".encode(), shown, *process])
        secrets = [one._secret for one in gc.get_objects() if isinstance(one, KeyPair)]
        theirs = caller.call("ledger.secrets", b"").split()
    assert secrets and theirs, "both have keys"
    seen += (tmp_path / "tape").read_bytes()
    forms = [form for one in (*secrets, *theirs) for form in (one, z85.decode(one), z85.decode(one).hex().encode())]
    assert not any(form in seen for form in forms)


@pytest.mark.long
def test_secure_instance_publishes_its_kind_with_a_prefix(users: Etcd, ledger: Running) -> None:
    """Release 0.16.0 compares that text when it claims the server's name."""
    with member(users, "caller") as caller:
        [instance] = caller.instances()
    key = f"/palm/palm/instances/ledger/{instance.peer}"
    record = json.loads(users.etcdctl("get", key, "--print-value-only", user=f"root:{ROOT_PASSWORD}"))
    kind = users.etcdctl("get", "/palm/palm/kinds/ledger", "--print-value-only", user=f"root:{ROOT_PASSWORD}")
    assert record["kind"] == kind.strip() == "secure RegisteredServer" and instance.kind == "RegisteredServer"
    assert record["host"] == instance.host
