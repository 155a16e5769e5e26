"""A scenario cuts a host off from a service, with the same effects in the simulator and on real processes."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing, suppress
from pathlib import Path

import pytest

from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.primitives import end_fault
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load, parse
from palm.scenario.service_links import HTTP_NOTE, NOTE
from palm.testbed.etcd import Ports
from palm.testbed.run import run_real
from palm.testbed.services.faults import ServiceProxy
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

LEASE = Path(__file__).parents[2] / "scenarios/services/lease.yaml"
CUT = "do: cut, link: one <-> cache, for: 15s}"


def lease_with(changes):
    text = LEASE.read_text()
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


def run_in(world, file):
    if world == "sim":
        return run(load(file), 1)
    require("redis")
    with cheap_processes():
        return run_real(load(file), str(file), 1, command=COMMAND)


@pytest.mark.parametrize("world", ["sim", "real"])
@pytest.mark.parametrize(("fencing", "broken"), [("on", []), ("off", ["no_stale_write_was_stored"])])
def test_shipped_lease_needs_its_fencing_token(tmp_path, world, fencing, broken):
    for module in LEASE.parent.glob("*.py"):
        (tmp_path / module.name).write_text(module.read_text())
    (tmp_path / LEASE.name).write_text(lease_with({'FENCING: "on"': f'FENCING: "{fencing}"'}))
    result = run_in(world, tmp_path / LEASE.name)
    failed = [check.why for check in result.checks if check.verdict is not Verdict.HOLDS]
    assert [why.partition(":")[0] for why in failed] == broken, failed
    assert result.verdict is (Verdict.BROKEN if broken else Verdict.HOLDS)
    assert result.notes == ()


@pytest.mark.parametrize(
    ("changes", "is_cut", "notes"),
    [
        ({"one <-> cache": "zone:a -> cache", "one: {}": "one: {zone: a}"}, True, ()),
        ({"one <-> cache": "cache -> one"}, True, ()),
        ({"one <-> cache": '"one <-> *"'}, False, (NOTE,)),
        ({"do: cut": "do: hold"}, False, (NOTE,)),
        ({"edge: {}": "edge: {}, cache: {}"}, False, ()),
        ({CUT: CUT + "\n  - {id: end, after: {step: lose-redis, plus: 1s}, do: heal, link: cache <-> one}"}, False, ()),
        ({CUT: CUT + '\n  - {id: end, at: 1s, do: heal, link: "one <-> *"}'}, True, (NOTE,)),
    ],
    ids=["zone", "replies", "star", "other fault", "host wins", "healed", "star heals no service"],
)
def test_only_a_cut_that_names_the_service_separates_the_holder_from_it(changes, is_cut, notes):
    result = run(parse(lease_with(changes), str(LEASE)), 1)
    [overlap] = [check for check in result.checks if "stale_holder_tried_to_write" in check.why]
    assert (overlap.verdict is Verdict.HOLDS, result.notes) == (is_cut, notes)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"<-> cache": "<-> cach"}, "a host or service of this scenario.*did you mean 'cache'"),
        ({"one <-> cache": "storage <-> cache"}, r"a host, a zone or \* at the other end"),
        ({"one <-> cache": "registry <-> cache"}, r"a host, a zone or \* at the other end"),
        ({"standby": "cache"}, "cache is a server"),
        ({"\nload:": "\nlinks: [{between: one <-> cache, delay: 1ms}]\nload:"}, "cache is a service"),
    ],
)
def test_link_that_cannot_work_is_refused(changes, message):
    with pytest.raises(ScenarioError, match=message):
        parse(lease_with(changes), str(LEASE))


async def is_pending(task):
    return not (await asyncio.wait([task], timeout=0.1))[0]


def test_proxy_holds_connections_data_and_resets_until_the_last_cut_ends(tmp_path):
    async def exercise(front, back):
        accepted = asyncio.Queue()
        proxy = ServiceProxy(front, back, tmp_path, clients_count_attempts=True)
        server = await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), "127.0.0.1", back)
        async with server, aclosing(proxy):
            outages = {name: proxy.go_down().undo for name in "ab"}
            await asyncio.gather(*proxy._closing)
            end_fault("a", outages), end_fault("b", outages)
            reader, writer = await asyncio.open_connection("127.0.0.1", front)
            service_reader, service_writer = await accepted.get()

            first = proxy.cut_requests()
            cuts = {"first": first.undo, "second": proxy.cut_requests().undo}
            connecting = asyncio.create_task(asyncio.open_connection("127.0.0.1", front))
            assert await is_pending(connecting) and first.count_affected() > 0
            writer.write(b"request")
            service_writer.write(b"reply")
            assert await reader.readexactly(5) == b"reply"
            writer.close()
            request = asyncio.create_task(service_reader.readexactly(7))
            for _ in range(3):  # the closed client answers with a reset
                service_writer.write(b"more")
                assert await is_pending(request)
            end_fault("first", cuts)
            assert await is_pending(request)

            end_fault("second", cuts)
            assert await request == b"request"
            (_, late_writer), (late_reader, late_service_writer) = await connecting, await accepted.get()
            late_writer.write(b"late")
            assert await late_reader.readexactly(4) == b"late"
            for stream in (service_writer, late_writer, late_service_writer):
                stream.close()

    with closing(Ports(2)) as ports:
        asyncio.run(asyncio.wait_for(exercise(*ports.numbers), 60))


@pytest.mark.parametrize("closes_port", [True, False])
@pytest.mark.parametrize("is_up_first", [True, False])
def test_proxy_holds_the_resets_and_refusals_of_an_outage_until_the_heal(tmp_path, closes_port, is_up_first):
    async def connect_and_read(port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            return await reader.read()

    async def exercise(front, back):
        accepted = asyncio.Queue()
        proxy = ServiceProxy(front, back, tmp_path, clients_count_attempts=closes_port)
        server = await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), "127.0.0.1", back)
        async with server, aclosing(proxy):
            early = asyncio.create_task(connect_and_read(front))
            service_reader, service_writer = await accepted.get()
            assert await is_pending(early)

            cut = proxy.cut_replies()
            faults = {"cut": cut.undo, "outage": proxy.go_down().undo}
            with closing(service_writer), suppress(ConnectionResetError):
                assert await service_reader.read() == b""
            late = asyncio.create_task(connect_and_read(front))
            while cut.count_affected() < 2 and not late.done():
                await asyncio.sleep(0.01)
            if is_up_first:
                end_fault("outage", faults)
            assert await is_pending(early) and await is_pending(late)

            end_fault("cut", faults)
            for client in (early, late):
                with pytest.raises(ConnectionResetError):
                    await client
            if not is_up_first:
                with pytest.raises(ConnectionRefusedError if closes_port else ConnectionResetError):
                    await connect_and_read(front)
                faults["cut"] = proxy.cut_requests().undo
                assert await is_pending(asyncio.create_task(connect_and_read(front)))
            assert accepted.empty()

    with closing(Ports(2)) as ports:
        asyncio.run(asyncio.wait_for(exercise(*ports.numbers), 60))


SERVER = """
import smtplib, time
from os import environ as env

import httpx, palm, psycopg, pytest, redis

class Shop(palm.RegisteredServer):
    def suffer(self, payload):
        cache = redis.Redis.from_url(env["CACHE"], socket_timeout=None)
        db = psycopg.connect(env["DB"], autocommit=True)
        db.execute("SELECT pg_advisory_lock(1)")
        self.mark("ready")
        time.sleep(1)
        db.close()
        with pytest.raises(httpx.ConnectTimeout):
            httpx.post(env["BANK"] + "/lost", timeout=0.3)
        with pytest.raises(smtplib.SMTPServerDisconnected, match="timed out"):
            smtplib.SMTP(*env["MAIL"].split(":"), "shop", timeout=0.3)
        with pytest.raises(psycopg.errors.ConnectionTimeout):
            psycopg.connect(env["DB"], connect_timeout=2)
        cache.set("tried", 1)
        httpx.post(env["BANK"] + "/late", timeout=30)
        return payload

    def watch(self, payload):
        cache = redis.Redis.from_url(env["CACHE"])
        while not cache.exists("tried"):
            time.sleep(0.1)
        with psycopg.connect(env["DB"]) as db:
            assert db.execute("SELECT pg_try_advisory_lock(1)").fetchone() == (False,)
            httpx.post(env["BANK"] + "/spared")
            db.execute("SELECT pg_advisory_lock(1)")
        return payload
"""
FAKES = """
paths = []

def bank(environ, start_response):
    paths.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    return []

def check(history):
    assert [history.counts[job].delivered for job in ("suffer", "watch")] == [1, 1], history.received
    assert paths == ["/spared", "/late"], paths
"""
SCENARIO = """
palm: scenario/1
name: shop
about: One host loses three services.
clock: {limit: 100s, settle: 30s}
world:
  hosts: {edge: , one: , two: }
  services:
    bank: {url: "http://bank.invalid", run: "cut_fakes.py:bank"}
    cache: {url: "redis://cache.invalid"}
    db: {url: "postgresql://db.invalid/shop"}
    mail: {url: "smtp://mail.invalid:25"}
  env:
    BANK: "http://bank.invalid"
    CACHE: "redis://cache.invalid"
    DB: "postgresql://db.invalid/shop"
    PALM_JOURNAL: "postgresql://db.invalid/shop"
    MAIL: "mail.invalid:25"
  servers:
    cut: {run: "cut_shop.py:Shop", host: one}
    spared: {run: "cut_shop.py:Shop", host: two}
load:
  - {id: suffer, client: edge, route: [cut.suffer], messages: {count: 1, payload: numbers}}
  - {id: watch, client: edge, route: [spared.watch], messages: {count: 1, payload: numbers}}
script:
  - {id: bank, when: {event: mark, name: ready}, do: cut, link: one -> bank, for: 8s}
  - {id: db, when: {event: mark, name: ready}, do: cut, link: one <-> db, for: 8s}
  - {id: mail, when: {event: mark, name: ready}, do: cut, link: mail -> one, for: 8s}
expect:
  finally: [{check: custom, run: "cut_fakes.py:check"}]
"""


@pytest.mark.parametrize("world", ["sim", pytest.param("real", marks=pytest.mark.long)])
def test_timeouts_fire_and_locks_stay_while_other_hosts_keep_their_services(tmp_path, world):
    require("postgres")
    for name, text in {"cut_shop.py": SERVER, "cut_fakes.py": FAKES, "shop.yaml": SCENARIO}.items():
        (tmp_path / name).write_text(text)
    result = run_in(world, tmp_path / "shop.yaml")
    assert result.verdict is Verdict.HOLDS, [check.why for check in result.checks]
    assert HTTP_NOTE.format(service="bank", host="one") in result.notes


LEADER = """
import contextlib, threading, time
from os import environ as env

import palm, psycopg, redis

def log(event):
    redis.Redis.from_url(env["CACHE"]).rpush("log", event)

class Leader(palm.RegisteredServer):
    def lead(self, payload):
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(env["DB"], autocommit=True) as db:
            db.execute("SELECT pg_advisory_lock(1)")
            log("first leads")
            self.mark("leading")
            list(db.notifies())
        log("first steps down")
        threading.Timer(4, log, ["background work"]).start()

    def follow(self, payload):
        while not redis.Redis.from_url(env["CACHE"]).exists("log"):
            time.sleep(0.1)
        while True:
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(env["DB"]) as db:
                db.execute("SELECT pg_advisory_lock(1)")
                return log("second leads")
            time.sleep(0.1)

def check(history):
    events = redis.Redis.from_url(env["CACHE"], decode_responses=True).lrange("log", 0, -1)
    assert events == ["first leads", "second leads", "first steps down", "background work"], events
"""
RESTART = """
palm: scenario/1
name: restart
about: The database restarts while the leader is cut off.
clock: {limit: 100s, settle: 30s}
world:
  hosts: {edge: , one: , two: }
  services:
    cache: {url: "redis://cache.invalid"}
    db: {url: "postgresql://db.invalid/shop"}
  env: {CACHE: "redis://cache.invalid", DB: "postgresql://db.invalid/shop"}
  servers:
    first: {run: "cut_leader.py:Leader", host: one}
    second: {run: "cut_leader.py:Leader", host: two}
load:
  - {id: lead, client: edge, route: [first.lead], messages: {count: 1, payload: numbers}}
  - {id: follow, client: edge, route: [second.follow], messages: {count: 1, payload: numbers}}
script:
  - {id: cut, when: {event: mark, name: leading}, do: cut, link: one <-> db, for: 5s}
  - {id: restart, after: {step: cut, plus: 200ms}, do: service.down, service: db, for: 300ms}
expect:
  eventually: [{check: registered, servers: [first], within: 90s}]
  finally: [{check: custom, run: "cut_leader.py:check"}]
"""


@pytest.mark.parametrize("world", ["sim", "real"])
def test_stale_leader_learns_of_a_restart_at_the_heal_and_the_run_awaits_its_thread(tmp_path, world):
    require("postgres")
    (tmp_path / "cut_leader.py").write_text(LEADER)
    (tmp_path / "restart.yaml").write_text(RESTART)
    result = run_in(world, tmp_path / "restart.yaml")
    assert result.verdict is Verdict.HOLDS, [check.why for check in result.checks]
    assert world == "sim" or result.history.end_ns < 90e9, "it awaited the deadline of a check that had passed"
