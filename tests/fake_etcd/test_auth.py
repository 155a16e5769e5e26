"""The fake etcd's permissions and token lifetimes. The conformance suite compares them with a real etcd."""

from __future__ import annotations

import pytest

from palm.fake_etcd.auth import Auth
from palm.fake_etcd.values import FROM_KEY, EtcdRefused, Refusal
from palm.wire.etcd import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
)
from tests.support.etcd_requests import txn

S = 1_000_000_000


def known() -> Auth:
    auth = Auth(token_ttl_ns=3 * S)
    auth.add_user("palm", "secret", "/palm/")
    auth.add_user("root", "admin")
    return auth


def refusal(auth: Auth, token: str, method: str, *arguments: object, now: int = 0) -> Refusal | None:
    try:
        auth.check(token, method, arguments, now)
    except EtcdRefused as refused:
        return refused.refusal
    return None


@pytest.mark.parametrize(("user", "password"), [("palm", "wrong"), ("palm", ""), ("nobody", "secret"), ("", "")])
def test_only_the_right_password_gives_a_token(user: str, password: str) -> None:
    """All other credentials get the same error."""
    auth = known()
    with pytest.raises(EtcdRefused) as refused:
        auth.authenticate(user, password, 0)
    assert refused.value.refusal is Refusal.AUTH_FAILED


@pytest.mark.parametrize(
    ("key", "end", "allowed"),
    [
        (b"/palm/k", b"", True),
        (b"/palm/", b"/palm0", True),
        (b"/palm/a", b"/palm/b", True),
        (b"/palm/", b"/palm1", False),
        (b"/palm", b"", False),
        (b"/other/k", b"", False),
        (b"/palm/", FROM_KEY, False),
    ],
)
def test_user_can_access_only_its_prefix(key: bytes, end: bytes, allowed: bool) -> None:
    """This holds for every kind of request. Root can access everything."""
    auth = known()
    palm, root = auth.authenticate("palm", "secret", 0), auth.authenticate("root", "admin", 0)
    read = RangeRequest(key=key, range_end=end)
    requests: list[tuple[str, object]] = [
        ("range", read),
        ("delete_range", DeleteRangeRequest(key=key, range_end=end)),
        ("watch", WatchCreateRequest(key=key, range_end=end)),
        ("txn", txn(success=[read])),
        ("txn", txn(failure=[txn(compare=[Compare(key=key, range_end=end)])])),
    ]
    for method, request in requests:
        expected = None if allowed else Refusal.PERMISSION_DENIED
        assert refusal(auth, palm, method, request) is expected, method
        assert refusal(auth, root, method, request) is None, method


def test_token_expires_only_when_unused() -> None:
    """Each use resets its lifetime. An expired token is invalid for calls, and gets "permission denied" for watches."""
    auth = known()
    token, put = auth.authenticate("palm", "secret", 0), PutRequest(key=b"/palm/k")
    for now in (2 * S, 4 * S, 6 * S):
        assert refusal(auth, token, "put", put, now=now) is None
    assert refusal(auth, token, "put", put, now=9 * S) is Refusal.INVALID_TOKEN
    watch = WatchCreateRequest(key=b"/palm/k")
    assert refusal(auth, token, "watch", watch, now=9 * S) is Refusal.PERMISSION_DENIED
    assert refusal(auth, token, "lease_keep_alive", 7, now=9 * S) is None


def test_password_change_invalidates_only_that_users_tokens() -> None:
    """A restart invalidates all tokens."""
    auth = known()
    palm, root = auth.authenticate("palm", "secret", 0), auth.authenticate("root", "admin", 0)
    put = PutRequest(key=b"/palm/k")
    auth.set_password("palm", "new")
    assert refusal(auth, palm, "put", put) is Refusal.INVALID_TOKEN and refusal(auth, root, "put", put) is None
    assert refusal(auth, auth.authenticate("palm", "new", 0), "put", put) is None
    auth.forget_tokens()
    assert refusal(auth, root, "put", put) is Refusal.INVALID_TOKEN


def test_key_requests_without_a_token_are_rejected() -> None:
    """Lease requests name no key, so they need no user."""
    auth = known()
    assert refusal(auth, "", "put", PutRequest(key=b"/palm/k")) is Refusal.NO_USER
    assert refusal(auth, "", "watch", WatchCreateRequest(key=b"/palm/k")) is Refusal.NO_USER
    assert refusal(auth, "", "lease_grant", 5) is None
