"""HTTP, Redis and mail services behave alike in both worlds, fail on command, and end with their run."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import aclosing, closing, suppress
from pathlib import Path

import psutil
import pytest

from palm.cli.main import main
from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.testbed.etcd import Ports
from palm.testbed.run import run_real
from palm.testbed.services.faults import ServiceProxy
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

SERVER = """
import smtplib, ssl, time, urllib.error, urllib.request
from os import environ as env

import palm, psycopg, redis

def post(url):
    try:
        with urllib.request.urlopen(url, iter([b"a", b"b"])) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except urllib.error.URLError as error:
        raise error.reason

def use_bank():
    assert post(env["BANK"] + "/old/pay?now") == "/old /pay now ab"

def use_cache():
    with redis.Redis.from_url(env["CACHE"], retry=None) as cache:
        cache.set("key", "value")

def use_db():
    psycopg.connect(env["DSN"]).execute("SELECT 1").connection.close()

def use_mail():
    with smtplib.SMTP(env["SMTP_HOST"], int(env["SMTP_PORT"]), "shop") as mail:
        mail.starttls(context=ssl.create_default_context())
        mail.login("shop", "secret")
        mail.sendmail("shop@a.invalid", ["ann@a.invalid", "bcc@a.invalid"], "Subject: Hi\\n\\n." + "x" * 2000)

class Shop(palm.RegisteredServer):
    def use(self, payload):
        use_bank(), use_cache(), use_db(), use_mail()
        assert [post(env["BANK"] + path) for path in ("/new/", "/new/bug", "/none")] == ["started", 500, 404]
        with smtplib.SMTP_SSL(*env["SECURE"].split(":"), "shop", context=ssl.create_default_context()) as mail:
            mail.sendmail("shop@a.invalid", ["bob@a.invalid"], "Subject: Secure")

    def suffer(self, payload):
        errors = {use_cache: redis.ConnectionError, use_db: psycopg.OperationalError}
        for use in (use_bank, use_cache, use_db, use_mail):
            self.mark("next")
            has_failed = False
            while True:
                began = time.monotonic()
                try:
                    use()
                except errors.get(use, OSError) as error:
                    has_failed |= isinstance(error, errors.get(use, ConnectionRefusedError))
                else:
                    if has_failed:
                        break
                time.sleep(0.1)
            assert time.monotonic() - began >= 0.2, use
"""
FAKES = """
import os, urllib.request
import redis

requests = []

def old(environ, start_response):
    requests.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    yield "{SCRIPT_NAME} {PATH_INFO} {QUERY_STRING} ".format(**environ).encode()
    yield environ["wsgi.input"].read()

async def new(scope, receive, send):
    if scope["type"] == "lifespan":
        scope["state"]["text"] = b"started"
        return await send({"type": "lifespan.startup.complete"})
    requests.append(scope["path"])
    assert "bug" not in scope["path"]
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": scope["state"]["text"]})

def no_errors(history):
    assert history.counts["main"].delivered == 1, history.received

def all_arrived(history):
    no_errors(history)
    urllib.request.urlopen(os.environ["BANK"] + "/old/audit").close()
    assert requests == ["/pay", "/new/", "/new/bug", "/audit"], requests
    assert redis.Redis.from_url(os.environ["CACHE"]).get("key") == b"value"
    [mail], [secure] = history.mail["mail"], history.mail["secure"]
    assert (mail["X-RcptTo"], mail.get_content()) == ("ann@a.invalid, bcc@a.invalid", "." + "x" * 2000 + "\\n")
    assert secure["Subject"] == "Secure"
"""
SCENARIO = """
palm: scenario/1
name: shop
about: The server reaches each service.
clock: {limit: 200s, settle: 30s}
world:
  hosts: {edge: , one: }
  services:
    bank: {url: "https://bank.invalid/old", run: "shop_fakes.py:old"}
    new: {url: "https://bank.invalid/new", run: "shop_fakes.py:new"}
    cache: {url: "rediss://cache.invalid"}
    db: {url: "postgresql://db.invalid/shop"}
    mail: {url: "smtp://mail.invalid:587"}
    secure: {url: "smtp://mail.invalid:465"}
  env:
    BANK: "https://bank.invalid"
    CACHE: "rediss://:secret@cache.invalid/2"
    DSN: "host={db.host} port={db.port} user={db.user} password={db.password} dbname={db.name}"
    SMTP_HOST: "{mail.host}"
    SMTP_PORT: "{mail.port}"
    SECURE: "mail.invalid:465"
  servers:
    shop: {run: "shop.py:Shop", host: one}
load:
  - {id: main, client: edge, route: [shop.use], messages: {count: 1, payload: numbers}}
expect:
  finally: [{check: custom, run: "shop_fakes.py:all_arrived"}]
"""


def scenario(folder: Path, changes: dict[str, str]) -> Scenario:
    files = {"shop.py": SERVER, "shop_fakes.py": FAKES, "shop.yaml": SCENARIO}
    for old, new in changes.items():
        assert old in "".join(files.values())
        files = {name: text.replace(old, new) for name, text in files.items()}
    for name, text in files.items():
        (folder / name).write_text(text)
    return load(folder / "shop.yaml")


def assert_holds_in_both_worlds(read: Scenario) -> None:
    require("postgres")
    require("redis")
    simulated = run(read, 1)
    assert simulated.verdict is Verdict.HOLDS, [check.why for check in simulated.checks]
    with cheap_processes():
        real = run_real(read, read.file, 1, command=COMMAND)
    assert real.verdict is Verdict.HOLDS, [check.why for check in real.checks]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"{mail.host}": "mail.invalid"}, "mail (mail)"),
        ({"rediss://:secret@cache.invalid/2": ""}, "cache (Redis)"),
        ({'"https://bank.invalid"': '"https://bank.invalid/old"'}, "new (HTTP)"),
    ],
)
def test_service_that_env_does_not_name_is_refused(tmp_path, capsys, changes, named):
    assert main(["simulate", scenario(tmp_path, changes).file, "--world", "real"]) == 2
    assert f"the address of {named} is not in world.env" in capsys.readouterr().out


def test_missing_servers_are_named_together(tmp_path, monkeypatch):
    read = scenario(tmp_path, {})
    monkeypatch.setenv("PATH", str(tmp_path))
    for package in ("uvicorn", "aiosmtpd"):
        monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ScenarioError, match=r"pip install aiosmtpd uvicorn.*apt-get install redis-server"):
        run_real(read, read.file, 1)


def test_real_addresses_are_mentioned_once_before_anything_starts(tmp_path, monkeypatch, capsys):
    file = scenario(tmp_path, {"  env:": '  env:\n    MAPS: "https://maps.invalid"\n    RELAY: mail.invalid'}).file
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["simulate", file, shutil.copy(file, f"{tmp_path}/copy.yaml"), "--world", "real"]) == 3
    notices = capsys.readouterr().err
    assert notices.count(".env file are real") == notices.count("is real: MAPS, RELAY;") == 1


def test_check_sees_the_same_requests_keys_and_mail_in_both_worlds(tmp_path, monkeypatch, caplog):
    """The machine's HTTP proxy, here a closed port, does not get the requests."""
    with closing(Ports(1)) as closed:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed.numbers[0]}")
        monkeypatch.setattr("urllib.request._opener", None)  # it keeps the proxies of its first use
        assert_holds_in_both_worlds(scenario(tmp_path, {}))
    assert "mail.log" not in {record.name for record in caplog.records}


def test_overlapping_outages_end_with_the_last_and_an_answer_keeps_its_delay(tmp_path):
    def greet(reader, writer):
        writer.write(b"hello")
        writer.close()

    def end(fault):
        for undo in fault.undo:
            undo()

    async def exercise(front, back):
        proxy = ServiceProxy(front, back, tmp_path, clients_count_attempts=True)
        async with await asyncio.start_server(greet, "127.0.0.1", back), aclosing(proxy):
            slow, first, second = proxy.slow_down(200_000_000), proxy.go_down(), proxy.go_down()
            end(first)
            await asyncio.gather(*proxy._closing)
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection("127.0.0.1", front)
            end(second)
            began = time.monotonic()
            reader, writer = await asyncio.open_connection("127.0.0.1", front)
            while not slow.count_affected():
                await asyncio.sleep(0.01)
            end(slow)
            assert await reader.read() == b"hello" and time.monotonic() - began >= 0.2
            assert (first.count_affected(), slow.count_affected()) == (0, 1)
            writer.close()

    with closing(Ports(2)) as ports:
        asyncio.run(exercise(*ports.numbers))


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("decorator", ["", "@palm.function(process=True)"])
def test_each_service_is_down_and_then_slow_in_both_worlds(tmp_path, decorator):
    script = "script:\n"
    for nth, name in enumerate(["bank", "cache", "db", "mail"], 1):
        trigger = f"when: {{event: mark, name: next, nth: {nth}}}, service: {name}"
        script += f"  - {{id: down-{name}, {trigger}, do: service.down, for: 4s}}\n"
        script += f"  - {{id: slow-{name}, {trigger}, do: service.slow, by: 200ms, for: 10s}}\n"
    changes = {"shop.use": "shop.suffer", ":all_arrived": ":no_errors", "expect:": f"{script}expect:"}
    assert_holds_in_both_worlds(scenario(tmp_path, changes | {"def suffer": f"{decorator}\n    def suffer"}))


PAUSE = "print('paused', flush=True); open(os.environ['RESUME']).close()"


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("changes", "signal_number", "status"),
    [
        ({"requests = []": f"{PAUSE}; 1 / 0"}, None, 3),
        ({"requests = []": PAUSE}, signal.SIGINT, 130),
        ({'requests.append(environ["PATH_INFO"])': PAUSE}, signal.SIGINT, 130),
        ({'requests.append(environ["PATH_INFO"])': PAUSE}, signal.SIGKILL, -signal.SIGKILL),
        ({"    no_errors(history)": f"    {PAUSE}", "/new/bug": "/new/"}, signal.SIGINT, 130),
    ],
    ids=["failed start", "Ctrl-C in the start", "Ctrl-C in a request", "killed", "Ctrl-C in a check"],
)
def test_nothing_outlives_a_run(tmp_path, changes, signal_number, status):
    require("postgres")
    require("redis")
    os.mkfifo(resume := tmp_path / "resume")
    with subprocess.Popen(
        [sys.executable, "-m", "palm", "simulate", scenario(tmp_path, changes).file, "--world", "real"],
        env=os.environ | {"RESUME": str(resume), "TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job ignores the signal
    ) as runner:
        assert runner.stdout.readline() == "paused\n"
        started = psutil.Process(runner.pid).children(recursive=True)
        names = running_among(started)
        if signal_number is None:
            resume.write_text("")
        else:
            runner.send_signal(signal_number)
        errors = runner.communicate()[1]
    assert runner.returncode == status and "Traceback" not in errors, errors
    psutil.wait_procs(started, timeout=20)
    assert "redis-server" in names and running_among(started) == []
    assert signal_number == signal.SIGKILL or not list(tmp_path.glob("palm-real-*"))


def running_among(processes: list[psutil.Process]) -> list[str]:
    names = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                names.append(process.name())
    return names
