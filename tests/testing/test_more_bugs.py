"""With default settings, `explore` finds ten further kinds of bug and passes their correct versions."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

import flask
import pytest

from palm.testing import explore
from tests.testing import more_bugs as servers

pytestmark = pytest.mark.long

NAMES = ["ann", "bob", "cy", "dee"]


def versions(buggy: type, correct: type):
    found = pytest.mark.xfail(strict=True, raises=AssertionError)
    return pytest.mark.parametrize("server", [pytest.param(buggy, marks=found), correct])


@pytest.fixture
def folder(sim, monkeypatch):
    monkeypatch.setenv("FOLDER", str(sim.folder))
    return sim.folder


@pytest.fixture
def mails(sim):
    app, received = flask.Flask("mail"), set()
    app.put("/mails/<name>")(lambda name: received.add(name) or {})
    sim.http("http://mail", app)
    return received


@pytest.fixture
def bus(sim):
    return sim.redis("redis://redis", decode_responses=True)


def load(sim, server, function: str) -> list[str]:
    sim.serve(server, name="server", instances=2)
    return list(sim.client().map(NAMES, f"server.{function}", returns=str))


@versions(servers.TornFile, servers.AtomicFile)
@explore
def test_every_saved_file_is_whole(sim, server, folder):
    load(sim, server, "save")
    assert [(folder / f"{name}.json").read_text() for name in NAMES] == [json.dumps({"name": name}) for name in NAMES]


@versions(servers.MarksBeforeWork, servers.MarksAfterWork)
@explore
def test_every_user_is_notified(sim, server, bus, mails):
    load(sim, server, "notify")
    assert mails == set(NAMES)


@versions(servers.ExpiresSeparately, servers.ExpiresAtomically)
@explore
def test_every_session_expires(sim, server, bus):
    load(sim, server, "log_in")
    assert all(bus.ttl(f"session:{name}") > 0 for name in NAMES)


@versions(servers.TransfersInTwoCommits, servers.TransfersInOneCommit)
@explore
def test_the_books_balance(sim, server, folder):
    load(sim, server, "transfer")
    with closing(sqlite3.connect(folder / "bank.db")) as sql:
        assert sql.execute("SELECT sum(amount), count(*) FROM entries").fetchone() == (0, 2 * len(NAMES))


@versions(servers.AnswersBeforeFlush, servers.FlushesFirst)
@explore
def test_every_confirmed_record_is_in_the_audit_log(sim, server, folder):
    sim.serve(server, name="audit")
    client = sim.client()
    for name in NAMES:
        client.call("audit.record", name)
    client.call("audit.close", "")
    assert set((folder / "audit").read_text().split()) == set(NAMES)


@versions(servers.UnfencedLease, servers.WatchesTheKey)
@explore
def test_no_member_is_lost(sim, server, bus):
    load(sim, server, "join")
    assert json.loads(bus.get("members")) == NAMES


@versions(servers.FiresAndForgets, servers.AwaitsTheWebhook)
@explore
def test_every_webhook_is_sent_eventually(sim, server, mails):
    load(sim, server, "ship")
    sim.run(15)
    assert mails == set(NAMES)


@versions(servers.IgnoresFutures, servers.ChecksFutures)
@explore
def test_a_confirmed_upload_has_all_its_parts(sim, server, mails):
    load(sim, server, "upload")
    assert len(mails) == 2 * len(NAMES)


@versions(servers.KeepsRequestInSelf, servers.KeepsRequestInThread)
@explore
def test_each_user_gets_their_own_greeting(sim, server, bus):
    bus.set("greeting", "hello")
    assert sorted(load(sim, server, "greet")) == [f"hello {name}" for name in NAMES]


@versions(servers.CachesTheFallback, servers.ForgetsTheFallback)
@explore
def test_the_real_rate_is_used_again_after_an_outage(sim, server):
    app = flask.Flask("rates")
    app.get("/<currency>")(lambda currency: "2.5")
    sim.http("http://rates", app)
    sim.serve(server, name="rates")
    client = sim.client()
    assert 2.5 in [client.call("rates.rate", "EUR", returns=float) for _ in range(4)]
