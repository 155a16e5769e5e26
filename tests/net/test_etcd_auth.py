"""Tokens, passwords and certificates, against real etcd: rules 10 and 15 of docs/internals/registry.md."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from palm.errors import AuthRefused
from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from palm.ports.registry import Revision
from tests.support.aio import in_loop
from tests.support.etcd import FLAVOURS, Cluster, Flavour, etcd, etcd_with_auth, make_certificates

PREFIX = "/palm/"
TOKEN_TTL_S = 2


@pytest.fixture(scope="module", params=FLAVOURS)
def guarded(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Authentication is on, and a token that is not used dies after two seconds."""
    with etcd_with_auth(request.param, flags=[f"--auth-token-ttl={TOKEN_TTL_S}"]) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=FLAVOURS)
def secure(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Speaks TLS, and wants a client certificate."""
    with etcd(request.param, tls=True, client_cert=True) as cluster:
        yield cluster


@asynccontextmanager
async def opened(settings: EtcdSettings) -> AsyncIterator[EtcdRegistry]:
    registry = EtcdRegistry(settings)
    try:
        yield registry
    finally:
        await registry.aclose()


def authentications(cluster: Cluster) -> int:
    return sum(member.calls("Authenticate") for member in cluster.members)


@in_loop
async def test_rule_10_a_token_that_expired_is_replaced_unseen(guarded: Cluster) -> None:
    """Idle past the token's life, then many calls at once: no error, and one authentication more."""
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        await registry.put(PREFIX + "k", b"")
        before = authentications(guarded)
        await asyncio.sleep(2.5 * TOKEN_TTL_S)
        await asyncio.gather(*(registry.put(f"{PREFIX}{number}", b"") for number in range(20)))
        assert authentications(guarded) == before + 1


@in_loop
async def test_rule_10_a_watch_begins_with_a_fresh_token(guarded: Cluster) -> None:
    """These versions say "permission denied" to a watch whose token has expired: it is not taken for the truth."""
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        revision = await registry.put(PREFIX + "watched", b"")
        before = authentications(guarded)
        await asyncio.sleep(2.5 * TOKEN_TTL_S)
        watch = registry.watch(PREFIX + "watched", Revision(revision - 1))
        async with asyncio.timeout(20):
            (change,) = await anext(watch)
        assert change.record.mod_revision == revision
        assert authentications(guarded) == before + 1


@pytest.mark.parametrize("flavour", FLAVOURS)
@in_loop
async def test_rule_10_a_restarted_etcd_has_forgotten_tokens(flavour: Flavour) -> None:
    """Calls, renewals and a watch go on after a restart, without an error."""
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
async def test_rule_10_a_refused_password_is_said_once(guarded: Cluster) -> None:
    """Definite, names endpoint, cause and way out; etcd is asked once, however often the caller tries, and fast."""
    before = authentications(guarded)
    async with opened(guarded.settings(user="palm", password="wrong", timeout_s=60)) as registry:
        for call in (registry.get(PREFIX), registry.put(PREFIX + "k", b""), anext(registry.watch(PREFIX, Revision(0)))):
            begun_at = time.monotonic()
            with pytest.raises(AuthRefused) as told:
                await call
            assert time.monotonic() - begun_at < 30, "it was tried until its time was up"
            text = str(told.value)
            assert guarded.endpoints[0] in text and "invalid user ID or password" in text and "check the user" in text
            assert "wrong" not in text, "the password is shown to nobody"
    assert authentications(guarded) == before + 1


@in_loop
async def test_rule_10_an_etcd_that_wants_a_user_says_so(guarded: Cluster) -> None:
    """No user was given: calls and watches are refused, with what to give."""
    async with opened(guarded.settings()) as registry:
        with pytest.raises(AuthRefused, match="give user and password"):
            await registry.get(PREFIX)
        with pytest.raises(AuthRefused, match="watch"):
            await anext(registry.watch(PREFIX, Revision(0)))


@in_loop
async def test_rule_10_keys_outside_of_the_role_are_refused(guarded: Cluster) -> None:
    """Permission denied is definite, for calls and for watches."""
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        with pytest.raises(AuthRefused, match="permission denied"):
            await registry.put("/other/k", b"")
        async with asyncio.timeout(20):
            with pytest.raises(AuthRefused, match="permission denied"):
                await anext(registry.watch("/other/", Revision(0)))


@in_loop
async def test_rule_10_credentials_are_harmless_where_none_are_wanted() -> None:
    """etcd without authentication is used without a token, and with one as soon as it is switched on."""
    with etcd() as cluster:
        async with opened(cluster.settings(user="root", password="later")) as registry:
            await registry.put(PREFIX + "k", b"")
            await asyncio.to_thread(cluster.etcdctl, "user", "add", "root:later")
            await asyncio.to_thread(cluster.etcdctl, "user", "grant-role", "root", "root")
            await asyncio.to_thread(cluster.etcdctl, "auth", "enable")
            await registry.put(PREFIX + "k", b"")


@in_loop
async def test_tls_with_both_certificates_works(secure: Cluster) -> None:
    """Calls and a watch, over TLS, with a client certificate."""
    certificates = secure.certificates
    assert certificates is not None
    settings = secure.settings(cert=certificates.client_cert, key=certificates.client_key)
    async with opened(settings) as registry:
        revision = await registry.put(PREFIX + "k", b"")
        (change,) = await anext(registry.watch(PREFIX, Revision(revision - 1)))
        assert change.record.mod_revision == revision


@in_loop
async def test_certificates_are_read_as_windows_saves_them(secure: Cluster, tmp_path: Path) -> None:
    """With a byte order mark, or in UTF-16, as `openssl ... > ca.pem` makes them in PowerShell."""
    certificates = secure.certificates
    assert certificates is not None
    given: dict[str, Any] = {}
    for name, path, encoding in (
        ("ca", certificates.ca, "utf-8-sig"),
        ("cert", certificates.client_cert, "utf-16"),
        ("key", certificates.client_key, "utf-8-sig"),
    ):
        given[name] = str(tmp_path / name)
        Path(given[name]).write_text(Path(path).read_text(), encoding=encoding, newline="\r\n")
    async with opened(secure.settings(**given)) as registry:
        await registry.put(PREFIX + "k", b"")


# What a user's program does; it runs in a process of its own, so that all that reaches stderr is seen.
_WRONG_CA = """
import asyncio, sys, time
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
        assert time.monotonic() - begun_at < 30, "it was tried until its time was up"
    await registry.aclose()

asyncio.run(main())
"""


def test_rule_15_a_failed_handshake_is_said_once_and_by_us(secure: Cluster) -> None:
    """A CA that signed nothing: one error long before the time is up, with endpoint, cause, way out; no stderr."""
    assert secure.certificates is not None
    ran = subprocess.run(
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
async def test_rule_15_a_missing_client_certificate_is_refused_in_time(secure: Cluster) -> None:
    """etcd wants a certificate and gets none: an error within the deadline that names the endpoint, and the cause,
    whether it says so in the handshake (TLS 1.2) or after it (TLS 1.3)."""
    async with opened(secure.settings(timeout_s=60)) as registry:
        begun_at = time.monotonic()
        with pytest.raises(AuthRefused, match=f"{secure.endpoints[0]}.*(?i:certificate).*check the .*cert and key"):
            await registry.get(PREFIX)
        assert time.monotonic() - begun_at < 30


@in_loop
async def test_certificates_that_were_renewed_on_disk_are_read_again(secure: Cluster, tmp_path: Path) -> None:
    """One that etcd refuses is replaced in its file, and the registry that is open works from then on."""
    certificates = secure.certificates
    assert certificates is not None
    stranger = make_certificates(tmp_path)
    settings = secure.settings(timeout_s=2.0, cert=stranger.client_cert, key=stranger.client_key)
    async with opened(settings) as registry:
        with pytest.raises(AuthRefused, match="(?i)certificate"):
            await registry.get(PREFIX)
        shutil.copy(certificates.client_cert, stranger.client_cert)
        shutil.copy(certificates.client_key, stranger.client_key)
        await registry.get(PREFIX)


@in_loop
async def test_an_authority_that_was_renewed_is_trusted_without_a_restart() -> None:
    """A month later etcd, this client and who signed both have new certificates in the old files: neither the next call
    nor a watch that is open fails."""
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
async def test_a_key_that_does_not_belong_to_its_certificate_is_named(secure: Cluster, tmp_path: Path) -> None:
    """As while only one of the files is renewed."""
    assert secure.certificates is not None
    settings = secure.settings(cert=secure.certificates.client_cert, key=make_certificates(tmp_path).client_key)
    async with opened(settings) as registry:
        with pytest.raises(AuthRefused, match="check that cert and key belong together"):
            await registry.get(PREFIX)


@pytest.mark.parametrize(("given", "seen"), [({}, "NONE"), ({"GRPC_VERBOSITY": "ERROR"}, "ERROR")])
def test_rule_15_grpc_is_silent_unless_the_user_wants_it(given: dict[str, str], seen: str) -> None:
    """The variable is set before grpc is imported, and never over the user's own."""
    code = "import palm.net.etcd.registry, os; print(os.environ['GRPC_VERBOSITY'])"
    environment = {"PYTHONPATH": ".", "PATH": "", **given}
    ran = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=100)
    assert (ran.stdout.strip(), ran.stderr) == (seen, "")


@in_loop
async def test_a_user_without_admin_rights_learns_the_size_and_the_default_quota(guarded: Cluster) -> None:
    async with opened(guarded.settings(user="palm", password="secret")) as registry:
        usage = await registry.usage()
    assert 0 < usage.in_use_bytes <= usage.size_bytes < usage.quota_bytes == 2 * 2**30


@in_loop
async def test_the_quota_is_read_over_tls(secure: Cluster) -> None:
    assert secure.certificates is not None
    settings = secure.settings(cert=secure.certificates.client_cert, key=secure.certificates.client_key)
    async with opened(settings) as registry:
        assert (await registry.usage()).quota_bytes == 2 * 2**30
