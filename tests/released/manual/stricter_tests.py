"""Tests that passed on the previous release, and that its stricter successor fails or refuses."""

SCENARIO = """
import subprocess, sys
from pathlib import Path

Path("app.py").write_text('''
import contextlib, os, palm, redis

class Shop(palm.RegisteredServer):
    def order(self, number):
        {order}

    def fail(self, number):
        raise KeyError(number)

    def expire(self, number):
        open(os.environ["EXPIRED"], "w").close()

def check(history):
    {check}
''')
Path("s.yaml").write_text('''
palm: scenario/1
name: shop
about: One order.
clock: {{limit: 60s}}
world:
  hosts: {{edge: , one: }}
  env: {{EXPIRED: "{{folder}}/expired"}}
  services: {{cache: {{url: "redis://cache"}}}}
  servers: {{shop: {{run: "app.py:Shop", host: one}}}}
load: [{{id: main, client: edge, route: [shop.order], messages: {{count: 1, payload: numbers}}}}]
expect: {{finally: [{{check: custom, run: "app.py:check"}}]}}
''')
command = [sys.executable, "-m", "palm", "simulate", "s.yaml", "--jobs", "1", *{options!r}.split()]
ended = subprocess.run(command, capture_output=True, text=True)
print(ended.stdout + ended.stderr if ended.returncode else "holds")
"""


def scenario(order="pass", check="pass", options=""):
    return SCENARIO.format(order=order, check=check, options=options)


BOOLEAN_CHECK = scenario(check="return False")
FAILED_TASK = scenario("self.enqueue('shop.fail', 7)")
DELAYED_TASK = scenario("self.enqueue('shop.expire', 7, delay=30)", "assert not os.path.exists(os.environ['EXPIRED'])")
DROPPED_ERROR = scenario(
    "with contextlib.suppress(redis.RedisError): redis.Redis('cache', retry=None).set('k', 1)",
    "assert redis.Redis('cache').get('k')",
    "--explore",
)

MODEL_WITH_NOW = """
import palm
from hypothesis import strategies as st
from palm.testing import ModelMachine

class Clock(palm.RegisteredServer):
    @palm.rpc
    def ping(self) -> int:
        return 1

class Model:
    def ping(self, now=0):
        return 1

class Machine(ModelMachine):
    server, model, calls = Clock, Model, {"ping": st.just({})}

state = Machine()
state.begin(seed=0, calls=[], closing={"ping": {}})
state.teardown()
print("passed")
"""
MACHINE = """
import palm
from palm.testing import PalmMachine

issued = 0

class Shop(palm.RegisteredServer):
    def invert(self, number: int) -> float:
        return 1 / number

    def issue(self, number: int) -> int:
        global issued
        issued += 1
        return issued

    def receive(self, number: int) -> None:
        self.store.increment("stock")

class Machine(PalmMachine):
    server, route = Shop, "shop.{function}"

    def judge(self, sent, results):
        assert {rule}, "judged"

state = Machine()
state.begin(seed=0)
state.send(messages=list(range(8)))
{steps}
state.teardown()
print("passed")
"""
RAISING_MESSAGE = MACHINE.format(function="invert", rule="results", steps="")
SHARED_GLOBAL = MACHINE.format(function="issue", rule="len(set(results[0])) == 8", steps="")
LOST_STORE = MACHINE.format(
    function="receive",
    rule="self.client.store('shop').get('stock') is None",
    steps="state.crash(index=0); state.crash(index=1)",
)
REAL_SERVICE = """
import _socket, socket, warnings, palm
from palm.testing import simulate

warnings.simplefilter("ignore")
service = socket.create_server(("127.0.0.1", 0))

class Shop(palm.RegisteredServer):
    def order(self, item: str) -> str:
        driver = _socket.socket()
        driver.connect(service.getsockname())
        driver.close()
        return item

with simulate(Shop) as sim:
    sim.client().call("shop.order", "rope")
print("passed")
"""
