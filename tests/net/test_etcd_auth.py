"""Tokens, passwords and certificates, against real etcd: rules 10 and 15 of docs/internals/registry.md."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from palm import Client
from palm.errors import AuthRefused
from palm.net.etcd.registry import EtcdSettings
from palm.ports.registry import Revision
from tests.support import forked
from tests.support.aio import in_loop
from tests.support.etcd import NEWEST_IN_CI, Cluster, Flavour, etcd, etcd_with_auth, make_certificates
from tests.support.etcd_timing import opened

PREFIX = "/palm/"
TOKEN_TTL_S = 2


@pytest.fixture(scope="module", params=NEWEST_IN_CI)
def guarded(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """An etcd with authentication enabled, whose unused tokens expire after two seconds."""
    with etcd_with_auth(request.param, flags=[f"--auth-token-ttl={TOKEN_TTL_S}"]) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=NEWEST_IN_CI)
def secure(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """An etcd that uses TLS and requires a client certificate."""
    with etcd(request.param, tls=True, client_cert=True) as cluster:
        yield cluster


def authentications(cluster: Cluster) -> int:
    return sum(member.calls("Authenticate") for member in cluster.members)


@in_loop
async def test_rule_10_expired_token_is_replaced_transparently(guarded: Cluster) -> None:
    """Concurrent calls after the token expires cause no error and exactly one new authentication."""
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        await registry.put(PREFIX + "k", b"")
        before = authentications(guarded)
        await asyncio.sleep(2.5 * TOKEN_TTL_S)
        await asyncio.gather(*(registry.put(f"{PREFIX}{number}", b"") for number in range(20)))
        assert authentications(guarded) == before + 1


@in_loop
async def test_rule_10_watch_starts_with_a_fresh_token(guarded: Cluster) -> None:
    """These etcd versions answer "permission denied" to a watch with an expired token, which must not count as a real
    denial.
    """
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        revision = await registry.put(PREFIX + "watched", b"")
        before = authentications(guarded)
        await asyncio.sleep(2.5 * TOKEN_TTL_S)
        watch = registry.watch(PREFIX + "watched", Revision(revision - 1))
        async with asyncio.timeout(20):
            (change,) = await anext(watch)
        assert change.record.mod_revision == revision
        assert authentications(guarded) == before + 1


@pytest.mark.parametrize("flavour", NEWEST_IN_CI)
@in_loop
async def test_rule_10_client_reauthenticates_after_etcd_restarts(flavour: Flavour) -> None:
    """A restart invalidates tokens, but calls, renewals and watches continue without an error."""
    with etcd_with_auth(flavour) as cluster:
        async with opened(cluster.settings(user="palm", password="secret", probe_s=0.5)) as registry:
            lease = await registry.grant(30)
            first = await registry.put(PREFIX + "k", b"", lease.id)
            watch = registry.watch(PREFIX, Revision(first - 1))
            await anext(watch)
            await asyncio.to_thread(cluster.members[0].restart)
            assert await registry.keep_alive(lease.id) == 30
            second = await registry.put(PREFIX + "k", b"", lease.id)
            async with asyncio.timeout(20):
                (change,) = await anext(watch)
            assert change.record.mod_revision == second


@in_loop
async def test_rule_10_wrong_password_is_tried_only_once(guarded: Cluster) -> None:
    """The error is definite and immediate, and names the endpoint, cause and fix. Later calls do not authenticate
    again.
    """
    before = authentications(guarded)
    async with opened(guarded.settings(user="palm", password="wrong", timeout_s=60)) as registry:
        for call in (registry.get(PREFIX), registry.put(PREFIX + "k", b""), anext(registry.watch(PREFIX, Revision(0)))):
            started_at = time.monotonic()
            with pytest.raises(AuthRefused) as caught:
                await call
            assert time.monotonic() - started_at < 30, "the call was retried until its timeout"
            text = str(caught.value)
            assert guarded.endpoints[0] in text and "invalid user ID or password" in text and "check the user" in text
            assert "wrong" not in text, "the password must not be shown"
    assert authentications(guarded) == before + 1


@in_loop
async def test_rule_10_missing_credentials_are_reported(guarded: Cluster) -> None:
    """Calls and watches both fail, and the error asks for a user and password."""
    async with opened(guarded.settings()) as registry:
        with pytest.raises(AuthRefused, match="give user and password"):
            await registry.get(PREFIX)
        with pytest.raises(AuthRefused, match="watch"):
            await anext(registry.watch(PREFIX, Revision(0)))


@in_loop
async def test_rule_10_keys_outside_the_role_are_denied(guarded: Cluster) -> None:
    """Permission denied is definite, for calls and for watches."""
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        with pytest.raises(AuthRefused, match="permission denied"):
            await registry.put("/other/k", b"")
        async with asyncio.timeout(20):
            with pytest.raises(AuthRefused, match="permission denied"):
                await anext(registry.watch("/other/", Revision(0)))


@in_loop
async def test_rule_10_credentials_work_with_authentication_disabled() -> None:
    """The client uses no token at first, and gets one as soon as authentication is enabled."""
    with etcd() as cluster:
        async with opened(cluster.settings(user="root", password="later")) as registry:
            await registry.put(PREFIX + "k", b"")
            async with opened(cluster.settings()) as anonymous:
                assert not await registry.requires_login() and not await anonymous.requires_login()
            await asyncio.to_thread(cluster.etcdctl, "user", "add", "root:later")
            await asyncio.to_thread(cluster.etcdctl, "user", "grant-role", "root", "root")
            await asyncio.to_thread(cluster.etcdctl, "auth", "enable")
            await registry.put(PREFIX + "k", b"")


@in_loop
async def test_calls_and_watches_work_over_mutual_tls(secure: Cluster) -> None:
    certificates = secure.certificates
    assert certificates is not None
    settings = secure.settings(cert=certificates.client_cert, key=certificates.client_key)
    async with opened(settings) as registry:
        revision = await registry.put(PREFIX + "k", b"")
        (change,) = await anext(registry.watch(PREFIX, Revision(revision - 1)))
        assert change.record.mod_revision == revision


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
@in_loop
async def test_without_a_ca_the_systems_roots_are_trusted(
    secure: Cluster, variable: str, tmp_path, monkeypatch
) -> None:
    certificates = secure.certificates
    endpoints = (f"https://{secure.endpoints[0]}",)
    settings = EtcdSettings(endpoints=endpoints, cert=certificates.client_cert, key=certificates.client_key)
    async with opened(settings) as registry:
        with pytest.raises(AuthRefused, match="(?i)certificate"):
            await registry.get(PREFIX)
    root = shutil.copy(certificates.ca, tmp_path / "0123abcd.0")
    monkeypatch.setenv(variable, str(root if variable == "SSL_CERT_FILE" else tmp_path))
    async with opened(settings) as registry:
        await registry.get(PREFIX)


@in_loop
async def test_certificates_in_windows_encodings_are_accepted(secure: Cluster, tmp_path: Path) -> None:
    """The files have a byte order mark or are UTF-16, as `openssl ... > ca.pem` writes them in PowerShell."""
    certificates = secure.certificates
    assert certificates is not None
    overrides: dict[str, Any] = {}
    for name, path, encoding in (
        ("ca", certificates.ca, "utf-8-sig"),
        ("cert", certificates.client_cert, "utf-16"),
        ("key", certificates.client_key, "utf-8-sig"),
    ):
        overrides[name] = str(tmp_path / name)
        Path(overrides[name]).write_text(Path(path).read_text(), encoding=encoding, newline="\r\n")
    async with opened(secure.settings(**overrides)) as registry:
        await registry.put(PREFIX + "k", b"")


# A user's program. It runs in its own process so that the test sees all of its stderr.
_WRONG_CA = """
import asyncio, sys, time
from palm import Client
from palm.errors import AuthRefused
from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from palm.ports.registry import Revision

async def main():
    registry = EtcdRegistry(EtcdSettings(endpoints=(sys.argv[1],), ca=sys.argv[2], timeout_s=60))
    for call in (registry.get("/palm/"), anext(registry.watch("/palm/", Revision(0)))):
        begun_at = time.monotonic()
        try:
            await call
        except AuthRefused as error:
            print(error)
        assert time.monotonic() - begun_at < 30, "the call was retried until its timeout"
    await registry.aclose()

asyncio.run(main())
"""


def test_rule_15_failed_handshake_gives_one_error_and_no_stderr(secure: Cluster) -> None:
    """With the wrong CA, the error comes long before the timeout and names the endpoint, cause and fix."""
    assert secure.certificates is not None
    ran = forked.run(
        [sys.executable, "-c", _WRONG_CA, secure.endpoints[0], secure.certificates.other_ca],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert ran.stderr == ""
    lines = ran.stdout.splitlines()
    assert len(lines) == 2
    assert all(secure.endpoints[0] in line and "CERTIFICATE_VERIFY_FAILED" in line for line in lines), lines
    assert all("check the ca, cert and key" in line for line in lines)


@in_loop
async def test_rule_15_missing_client_certificate_fails_before_the_deadline(secure: Cluster) -> None:
    """The error names the endpoint and cause, whether etcd rejects during the handshake (TLS 1.2) or after it (TLS
    1.3).
    """
    async with opened(secure.settings(timeout_s=60)) as registry:
        started_at = time.monotonic()
        with pytest.raises(AuthRefused, match=f"{secure.endpoints[0]}.*(?i:certificate).*check the .*cert and key"):
            await registry.get(PREFIX)
        assert time.monotonic() - started_at < 30


@in_loop
async def test_renewed_client_certificate_is_reloaded(secure: Cluster, tmp_path: Path) -> None:
    """An open registry starts working once a rejected certificate is replaced on disk."""
    certificates = secure.certificates
    assert certificates is not None
    unrelated = make_certificates(tmp_path)
    settings = secure.settings(cert=unrelated.client_cert, key=unrelated.client_key)
    async with opened(settings) as registry:
        with pytest.raises(AuthRefused, match="(?i)certificate"):
            await registry.get(PREFIX)
        shutil.copy(certificates.client_cert, unrelated.client_cert)
        shutil.copy(certificates.client_key, unrelated.client_key)
        await registry.get(PREFIX)


@in_loop
async def test_renewed_ca_is_trusted_without_a_restart() -> None:
    """After the CA, server and client certificates are all replaced in place, calls and open watches still work."""
    with etcd(tls=True, client_cert=True) as cluster:
        certificates = cluster.certificates
        assert certificates is not None
        settings = cluster.settings(cert=certificates.client_cert, key=certificates.client_key)
        async with opened(settings) as registry, opened(settings) as watcher:
            revision = await registry.put(PREFIX + "k", b"")
            watch = watcher.watch(PREFIX, Revision(revision - 1))
            await anext(watch)
            make_certificates(Path(certificates.ca).parent)
            await asyncio.to_thread(cluster.members[0].restart)
            revision = await registry.put(PREFIX + "k", b"")
            (change,) = await anext(watch)
            assert change.record.mod_revision == revision


@in_loop
async def test_mismatched_key_and_certificate_are_reported(secure: Cluster, tmp_path: Path) -> None:
    """This happens while only one of the two files has been renewed."""
    assert secure.certificates is not None
    settings = secure.settings(cert=secure.certificates.client_cert, key=make_certificates(tmp_path).client_key)
    async with opened(settings) as registry:
        with pytest.raises(AuthRefused, match="check that cert and key belong together"):
            await registry.get(PREFIX)


@pytest.mark.parametrize(("overrides", "seen"), [({}, "NONE"), ({"GRPC_VERBOSITY": "ERROR"}, "ERROR")])
def test_rule_15_grpc_logging_is_off_unless_the_user_enables_it(overrides: dict[str, str], seen: str) -> None:
    """`GRPC_VERBOSITY` is set before grpc is imported, and never overrides the user's value."""
    code = "import palm.net.etcd.registry, os; print(os.environ['GRPC_VERBOSITY'])"
    environment = {"PYTHONPATH": ".", "PATH": "", **overrides}
    ran = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=100)
    assert (ran.stdout.strip(), ran.stderr) == (seen, "")


@in_loop
async def test_non_admin_user_gets_database_size_and_default_quota(guarded: Cluster) -> None:
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        usage = await registry.usage()
    assert 0 < usage.in_use_bytes <= usage.size_bytes < usage.quota_bytes == 2 * 2**30


@in_loop
async def test_the_quota_is_read_over_tls(secure: Cluster) -> None:
    assert secure.certificates is not None
    settings = secure.settings(cert=secure.certificates.client_cert, key=secure.certificates.client_key)
    async with opened(settings) as registry:
        assert (await registry.usage()).quota_bytes == 2 * 2**30


@pytest.mark.parametrize(("argument", "variable"), [("", "secret"), ("secret", "wrong")])
def test_client_takes_a_missing_password_from_the_environment(
    guarded: Cluster, monkeypatch, argument, variable
) -> None:
    monkeypatch.setenv("PALM_ETCD_PASSWORD", variable)
    with Client(guarded.endpoints, user="palm", password=argument) as client:
        client.connect()
    with pytest.raises(AuthRefused), Client(guarded.endpoints) as anonymous:
        anonymous.connect()
