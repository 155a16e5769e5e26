"""Deployments that the previous release accepted, and that its safer successor refuses or restricts."""

_PROCESSES = """
import re, subprocess, sys, httpx
from pathlib import Path

def start(pattern, *arguments):
    command = [sys.executable, "-m", "palm", *arguments]
    started.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
    return next(filter(None, (re.search(pattern, line) for line in started[-1].stdout)))[1]

Path("token").write_text("right")
Path("shop.py").write_text('''
import palm
{on_import}

class Shop(palm.RegisteredServer):
    def buy(self, item):
        raise OSError("sold out")
''')
started = []
try:
    etcd = "--etcd", start(r"is ready on ([\\d.:]+)", "registry", "--port", "0")
    {steps}
finally:
    for process in started:
        process.kill()
"""
_THROUGH_GATEWAY = """
    start("(serves at)", "run", "shop.py", *etcd)
    gateway = start(r"serves at (http://[\\d.:]+)", "gateway", "--port", "0", *etcd, *{options!r})
    answer = httpx.post(gateway + "/call/shop.buy", headers={headers!r}, timeout=60, trust_env=False)
    print(answer.status_code, answer.json().get("text"))
"""


def _through_gateway(headers: dict[str, str], *options: str) -> str:
    return _PROCESSES.format(on_import="", steps=_THROUGH_GATEWAY.format(options=options, headers=headers))


PROXY_WITHOUT_TOKEN = _through_gateway({"X-Forwarded-For": "192.0.2.1"})
TEXT_FOR_CALL_TOKEN = _through_gateway({"Authorization": "Bearer right"}, "--call-token-file", "token")
ADVERTISED_SERVER = _PROCESSES.format(
    on_import="",
    steps="""start("(serves at)", "run", "shop.py", "--advertise", "127.0.0.1", *etcd)
    print(start(r'"state": "(\\w+)"', "secure", "status", "--json", *etcd))""",
)
PRELOADED_DATABASE = _PROCESSES.format(
    on_import='import duckdb; db = duckdb.connect("shop.duckdb")',
    steps='print(start("(serves at|cannot fork)", "run", "shop.py", "--workers", "1", "--preload", *etcd))',
)
RESTARTED_STORE = """
import palm
from palm.testing import simulate

class Notes(palm.RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return message

with simulate(Notes, seed=1) as sim:
    store = sim.client().store("notes")
    store.put("a", b"x")
    sim.drain("notes[0]")
    sim.run(5)
    sim.restart("notes[0]")
    print(store.list())
"""
JOURNAL_MODE = """
import os, palm

os.umask(0o022)
palm.Client(journal="sqlite:///shop.db").enqueue("shop.buy", b"rope")
print(oct(os.stat("shop.db").st_mode & 0o777))
"""
