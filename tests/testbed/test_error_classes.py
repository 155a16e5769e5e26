"""A simulated caller gets the class of an application error that it gets in a real process.

Every kind of caller asks every kind of raiser for each of its errors, in every way of calling.
"""

import importlib
import json
import sys
from itertools import product

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load
from palm.testbed.run import run_real
from palm.testing import Simulation
from tests.support.real_runs import COMMAND, cheap_processes

CLASSES = """
class SoldOut(palm.ApplicationError):
    status = 409
    home = "{home}"

class Gone(SoldOut):
    home = "{home} gone"

class Seat:
    class Taken(palm.ApplicationError):
        status = 409
        home = "{home} seat"
"""
DESK = """
class Desk(palm.RegisteredServer):
    def ask(self, question: str) -> list:
        way, route, name = question.split()
        {imports}
        try:
            if way == "call":
                self.call(route, name)
            else:
                with ThreadPoolExecutor(1) as pool:
                    pool.submit(self.call, route, name).result()
        except palm.ApplicationError as error:
            caught_by = [name for name, kind in dict({known}).items() if isinstance(error, kind)]
            return [question, caught_by, error.home if caught_by else None]
"""
STOCK = """
class Stock(palm.RegisteredServer):
    def take(self, name: str) -> str:
        raise dict({known})[name]("no")
"""
OWN = "sold_out=SoldOut, gone=Gone, taken=Seat.Taken"
SHARED = "shared_sold_out=faults.SoldOut, shared_gone=faults.Gone, shared_taken=faults.Seat.Taken"
HEAD = "from concurrent.futures import ThreadPoolExecutor\nimport palm\n"
NAMES = ("sold_out", "gone", "taken")


def desk(known, imports=""):
    return DESK.format(known=known, imports=imports)


FILES = {
    "faults": "LIMIT = [3]\n" + CLASSES.format(home="faults"),
    "together": CLASSES.format(home="together") + desk(OWN) + STOCK.format(known=OWN),
    "sharing_stock": "from faults import *\n"
    "class Private(Gone): pass\n" + STOCK.format(known=OWN.replace("=Gone", "=Private")),
    "importing": "from faults import SoldOut, Gone, Seat\n" + desk(OWN),
    "namesakes": CLASSES.format(home="namesakes") + desk(OWN),
    "base_only": "class SoldOut(palm.ApplicationError):\n    home = 'base'\n" + desk("sold_out=SoldOut"),
    "both": "import faults\n" + CLASSES.format(home="both") + desk(f"{OWN}, {SHARED}"),
    "constant": "from faults import LIMIT\n" + CLASSES.format(home="constant") + desk(OWN),
    "lazy": desk(SHARED, imports="import faults"),
    "lazy_too": "from faults import SoldOut\n" + desk(f"sold_out=SoldOut, {SHARED}", imports="import faults"),
}
DESKS = [name for name, code in FILES.items() if "class Desk" in code]
STOCKS = {"stock0": "together", "stock1": "sharing_stock"}
QUESTIONS = [f"{way} {stock}.take {name}" for way, stock, name in product(("call", "thread"), STOCKS, NAMES)]
SCENARIO = """
palm: scenario/1
name: error-classes
about: Each desk says which of its classes catch an error.
clock: {{limit: 100s, settle: 30s}}
world:
  hosts: {{edge: , one: }}
  servers: {servers}
load: {load}
expect:
  finally: [{{check: custom, run: "questions.py:keeps_results"}}]
"""
SHOP = """
import time
import palm
from faults import SoldOut

refusals = []

class Closed(SoldOut):
    def count(self):
        refusals.append(self)
        return len(refusals)

class Desk(palm.RegisteredServer):
    def __init__(self):
        self.count = 0

    async def order(self, number: int) -> bool:
        try:
            await self.acall("stock.take", number)
        except Closed as error:
            self.count += 1
            return error.count() == len(refusals) == self.count

    @palm.function(process=True)
    def order_in_child(self, number: int) -> bool:
        try:
            self.call("stock.take", number)
        except Closed:
            return True

class Stock(palm.RegisteredServer):
    def take(self, number: int) -> int:
        raise Closed("no")

def refused(ask):
    try:
        ask()
    except Closed:
        return True

def main(client):
    def source():
        yield int(refused(lambda: client.call("stock.take", 1)))

    for number in range(12):
        assert client.call("desk.order", number, returns=bool)
        assert client.call("desk.order_in_child", number, returns=bool)
        assert refused(lambda: client.call("stock.take", number))
        time.sleep(1)
    assert list(client.submit(client.job(source(), "desk.order", returns=bool))) == [True]
    assert refused(client.enqueue("stock.take", 1).result)
"""
SHOP_SCENARIO = """
palm: scenario/1
name: shop
about: Every process catches its own class, whose methods use that process's variables.
clock: {limit: 100s, settle: 30s}
world:
  hosts: {edge: , one: , two: }
  servers:
    desk: {run: "shop.py:Desk", hosts: [one, two]}
    stock: {run: "shop.py:Stock", host: one}
programs:
  - {id: first, host: edge, run: "shop.py:main"}
  - {id: second, host: edge, run: "shop.py:main"}
script:
  - {id: kill, at: 2s, do: crash, who: "desk[0]"}
  - {id: back, at: 3s, do: restart, who: "desk[0]"}
  - {id: again, at: 4s, do: client.crash, client: first}
  - {id: deploy, at: 7s, do: upgrade, who: "desk[1]", to: "shop.py:Desk"}
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("error_classes")
    for name, code in FILES.items():
        (folder / f"{name}.py").write_text(HEAD + code)
    code = f"def question(random):\n    yield from {QUESTIONS}\n\ndef keeps_results(history):\n    pass\n"
    (folder / "questions.py").write_text(code)
    return folder


def scenario_file(folder, suffix):
    servers = {name: {"run": f"{name}{suffix}:Desk", "host": "one"} for name in DESKS}
    servers |= {name: {"run": f"{file}{suffix}:Stock", "host": "one"} for name, file in STOCKS.items()}
    messages = {"count": len(QUESTIONS), "payload": "questions.py:question"}
    jobs = [{"id": name, "client": "edge", "route": [f"{name}.ask"], "messages": messages} for name in DESKS]
    path = folder / "scenario.yaml"
    path.write_text(SCENARIO.format(servers=json.dumps(servers), load=json.dumps(jobs)))
    return path


def answers_of(result):
    answers = {name: sorted(map(json.loads, results)) for name, results in result.history.results.items()}
    assert [len(answers[name]) for name in DESKS] == [len(QUESTIONS)] * len(DESKS), result.history.received
    return answers


def catches_of(answers):
    catches = {name: [answer[:2] for answer in own] for name, own in answers.items()}
    # An import inside a function is not recorded, so its class loses to the raiser's own class of the same name.
    catches["lazy"] = [answer for answer in catches["lazy"] if "stock0" not in answer[0]]
    return catches


def real_answers(path):
    with cheap_processes():
        return answers_of(run_real(load(path), str(path), 1, command=COMMAND))


def test_servers_in_files_get_the_classes_of_real_processes(folder):
    path = scenario_file(folder, ".py")
    simulated = answers_of(simulation.run(load(path), 1))
    assert simulated == real_answers(path)
    assert ["call stock0.take gone", ["sold_out", "gone"], "together gone"] in simulated["together"]


def test_servers_in_modules_catch_what_real_processes_catch(folder, monkeypatch):
    """In a scenario and in a test, all processes share one copy of these modules."""
    path = scenario_file(folder, "")
    real = catches_of(real_answers(path))
    assert catches_of(answers_of(simulation.run(load(path), 1))) == real

    monkeypatch.syspath_prepend(folder)
    try:
        modules = {name: importlib.import_module(name) for name in FILES}
        with Simulation() as sim:
            for name, file in STOCKS.items():
                sim.serve(modules[file].Stock, name=name)
            for name in DESKS:
                sim.serve(modules[name].Desk, name=name)
            client = sim.client()
            answers = {
                name: sorted(client.submit(client.job(QUESTIONS, f"{name}.ask", returns=list))) for name in DESKS
            }
    finally:
        for name in FILES:
            sys.modules.pop(name, None)
    assert catches_of(answers) == real


def test_restarts_upgrades_and_programs_keep_their_classes(tmp_path):
    (tmp_path / "faults.py").write_text(HEAD + FILES["faults"])
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "shop.yaml").write_text(SHOP_SCENARIO)
    for seed in range(2):  # the first run's classes still exist in the second
        result = simulation.run(load(tmp_path / "shop.yaml"), seed)
        assert result.verdict is Verdict.HOLDS, result.checks


TABLE = """
def define():
    class Local(palm.ApplicationError):
        status = 410
    return Local

BY_NAME = {"made": type("Made", (palm.ApplicationError,), {"status": 409}), "local": define()}
"""
USERS_OF_TABLE = """
from table import BY_NAME

class Stock(palm.RegisteredServer):
    def take(self, name: str) -> str:
        raise BY_NAME[name]("no")

class Desk(palm.RegisteredServer):
    def ask(self, number: int) -> int:
        for name, kind in BY_NAME.items():
            try:
                self.call("stock.take", name)
            except kind:
                pass
        return number
"""


@pytest.mark.parametrize("names", [("stock", "desk"), ("desk", "stock")])
def test_classes_that_only_a_dict_holds_are_caught(tmp_path, names):
    (tmp_path / "table.py").write_text(HEAD + TABLE)
    (tmp_path / "users.py").write_text(HEAD + USERS_OF_TABLE)
    (tmp_path / "questions.py").write_text("def keeps_results(history):\n    pass\n")
    servers = {name: {"run": f"users.py:{name.title()}", "host": "one"} for name in names}
    job = {"id": "main", "client": "edge", "route": ["desk.ask"], "messages": {"count": 1, "payload": "numbers"}}
    (path := tmp_path / "s.yaml").write_text(SCENARIO.format(servers=json.dumps(servers), load=json.dumps([job])))
    result = simulation.run(load(path), 1)
    assert result.ledger.delivered == 1, result.history.received


FAKE_WITH_PROGRAM = """
from faults import SoldOut

def bank(environ, start_response):
    return []

def main(client):
    try:
        client.call("stock.take", "sold_out")
    except SoldOut:
        pass
"""
FAKE_SCENARIO = """
palm: scenario/1
name: fake
about: A program in the file of a fake catches the class that this file has imported.
clock: {limit: 100s, settle: 30s}
world:
  hosts: {edge: , one: }
  services: {bank: {url: "https://bank.example", run: "outside.py:bank"}}
  servers: {stock: {run: "sharing_stock.py:Stock", host: one}}
programs: [{id: buyer, host: edge, run: "outside.py:main"}]
"""


def test_program_in_the_file_of_a_fake_catches_a_shared_class(folder):
    (folder / "outside.py").write_text(FAKE_WITH_PROGRAM)
    (path := folder / "fake.yaml").write_text(FAKE_SCENARIO)
    result = simulation.run(load(path), 1)
    assert result.verdict is Verdict.HOLDS, result.checks


MAKERS = """
made = {}

def from_factory(name):
    if name not in made:
        made[name] = type(name, (palm.ApplicationError,), {"status": 409})
    return made[name]

def from_statement(name):
    class Local(palm.ApplicationError):
        status = 409
    return Local

def from_import(name):
    import faults
    return faults.SoldOut
"""
LATE_USERS = """
class Stock(palm.RegisteredServer):
    def on_start(self):
        self.errors = {{name: {maker}(name) for name in ("Early", "Late")}}

    def take(self, name: str) -> str:
        raise self.errors[name]("no")

class Desk(palm.RegisteredServer):
    def ask(self, number: int) -> int:
        for name in ("Early", "Late"):
            kind = {maker}(name)
            try:
                self.call("stock.take", name)
            except kind:
                pass
        return number
"""


@pytest.mark.parametrize("names", [("stock", "desk"), ("desk", "stock")])
@pytest.mark.parametrize("makers", [MAKERS, "from makers import *"], ids=["own file", "neighbour"])
@pytest.mark.parametrize("maker", ["from_factory", "from_statement", "from_import"])
def test_classes_that_a_function_creates_are_caught(folder, maker, makers, names):
    (folder / "makers.py").write_text(HEAD + MAKERS)
    (folder / f"{maker}.py").write_text(HEAD + makers + LATE_USERS.format(maker=maker))
    servers = {name: {"run": f"{maker}.py:{name.title()}", "host": "one"} for name in names}
    servers["last"] = {"run": "together.py:Stock", "host": "one"}  # takes the neighbours out of `sys.modules`
    job = {"id": "main", "client": "edge", "route": ["desk.ask"], "messages": {"count": 3, "payload": "numbers"}}
    (path := folder / "late.yaml").write_text(SCENARIO.format(servers=json.dumps(servers), load=json.dumps([job])))
    result = simulation.run(load(path), 1)
    assert result.ledger.delivered == 3, result.history.received


LOCAL_SUBCLASS = """
class Refused(palm.ApplicationError):
    status = 409

class Stock(palm.RegisteredServer):
    def take(self, name: str) -> str:
        class SoldOut(Refused):
            pass
        raise SoldOut("no")

class Desk(palm.RegisteredServer):
    def ask(self, number: int) -> int:
        try:
            self.call("stock.take", "rope")
        except Refused:
            return number
"""


@pytest.mark.parametrize("names", [("stock", "desk"), ("desk", "stock")])
def test_base_of_a_class_that_the_callee_creates_is_caught(folder, names):
    (folder / "local_subclass.py").write_text(HEAD + LOCAL_SUBCLASS)
    servers = {name: {"run": f"local_subclass.py:{name.title()}", "host": "one"} for name in names}
    job = {"id": "main", "client": "edge", "route": ["desk.ask"], "messages": {"count": 3, "payload": "numbers"}}
    (path := folder / "local.yaml").write_text(SCENARIO.format(servers=json.dumps(servers), load=json.dumps([job])))
    result = simulation.run(load(path), 1)
    assert result.ledger.delivered == 3, result.history.received
