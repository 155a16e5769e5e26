"""Every search gives each place a kill, however the user has arranged the code, or says that it has not."""

from __future__ import annotations

import importlib.util
import itertools
import json
import os
import re
import sys
from contextlib import nullcontext

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import palm
from palm.cli.main import main
from palm.sim.places import following_places, is_lasting_write, place_of
from palm.sim.services.cpu_time import cpu_time_s
from palm.testing import ModelMachine, Simulation, explore, notes
from palm.testing.explorer import exploration
from palm.testing.injection.runner import Runner
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.reruns.planner import Planner
from palm.testing.suite_check.results import NotChecked, Result
from tests.support import forked
from tests.support.examples import sampled
from tests.support.tools import require
from tests.testing.machine.test_search import sweep_after
from tests.testing.suite_check.projects import check
from tests.testing.write_styles import STYLES, source_of

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")

SETUP = """
import os, shop

def setup(sim):
    if "psycopg" in vars(shop):
        os.environ["DATABASE_URL"] = sim.postgres(setup=shop.migrate)
    sim.redis("redis://cache")
"""
PLAIN_TEST = f"""{SETUP}
def test_order(sim):
    setup(sim)
    sim.serve(shop.Shop, instances=2)
    sim.client().call("shop.place", {{}})
    assert sim.client().call("shop.published", {{}}, returns=bool)
"""
SCENARIO = """
palm: scenario/1
name: shop
about: The event survives a kill.
clock: {limit: 30s, settle: 15s}
world:
  hosts: {edge: , one: }
  services: {SERVICE}
  env: {DATABASE_URL: "postgresql://db/shop"}
  servers: {shop: {run: "shop.py:Shop", host: one, memory: durable}}
programs: [{id: main, host: edge, run: "order.py:main"}]
expect:
  finally: [{check: custom, run: "shop.py:check"}]
"""
_numbers = itertools.count()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a source as one of the user's modules."""

    def load_source(source):
        file = tmp_path / f"shop_{next(_numbers)}.py"
        file.write_text(source)
        spec = importlib.util.spec_from_file_location(file.stem, file)
        monkeypatch.setitem(sys.modules, file.stem, module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        return module

    return load_source


@pytest.fixture
def slow_runs(monkeypatch):
    """Make each run of `explore` cost 1.5 s of its budget, and list the runs."""
    runs, real_run = [], Runner.run
    monkeypatch.setattr(Runner, "run", lambda *arguments: runs.append(real_run(*arguments)) or runs[-1])
    monkeypatch.setattr(exploration, "cpu_time_s", lambda: 1.5 * len(runs))
    return runs


def styles(*in_ci):
    return pytest.mark.parametrize("style", sampled(STYLES, in_ci=in_ci))


def source(style, **options):
    if STYLES[style][0] == "postgres":
        require("postgres")
    return source_of(style, **options)


def set_up(sim, shop):
    if "psycopg" in vars(shop):
        os.environ["DATABASE_URL"] = sim.postgres(setup=shop.migrate)
    sim.redis("redis://cache")


def order(shop, sim, count=4):
    set_up(sim, shop)
    sim.serve(shop.Shop, instances=2)
    client = sim.client()
    for _ in range(count):
        client.call("shop.place", {})
        assert client.call("shop.published", {}, returns=bool), "the event is lost"


def sweep_of(shop, max_examples=50):
    class Orders:
        is_placed = False

        def place(self):
            self.is_placed = True

        def published(self):
            return self.is_placed

    class Machine(ModelMachine):
        server, model, faults = shop.Shop, Orders, ["kill"]
        calls = {"place": st.just({}), "published": st.just({})}

        def palm_setup(self, sim):
            set_up(sim, shop)

    return sweep_after(Machine, [("place", {})], {"place": {}, "published": {}}, max_examples)


def cited_lines(text, folder):
    """Return the source of each line that a summary names."""
    positions = re.findall(r"(shop\w*\.py):(\d+)", text)
    return [(folder / name).read_text().splitlines()[int(number) - 1] for name, number in positions]


# -- one bug in each style, under each search -------------------------------------------------------------------------


@styles("helper", "to_thread", "sql function", "anyio")
def test_explore_finds_the_bug_although_the_test_is_slow(style, load, slow_runs):
    shop = load(source(style))
    with pytest.raises(AssertionError, match="the event is lost"):
        explore(lambda sim: order(shop, sim))()


@styles(*set(STYLES) - {"orm", "sql function and commit"})
def test_sweep_finds_the_bug(style, load):
    with following_places():
        failure = sweep_of(load(source(style))).run()
    assert str(failure.error).startswith("published() gave False")


@styles("to_thread", "store", "sql function", "anyio")
def test_scenario_finds_the_bug(style, tmp_path, capsys):
    is_postgres = STYLES[style][0] == "postgres"
    service = (
        'db: {url: "postgresql://db/shop", setup: "shop.py:migrate"}'
        if is_postgres
        else 'cache: {url: "redis://cache"}'
    )
    (tmp_path / "shop.py").write_text(source(style))
    calls = "client.call('shop.place', {})\n    assert client.call('shop.published', {}, returns=bool)"
    (tmp_path / "order.py").write_text(f"def main(client):\n    {calls}\n")
    (tmp_path / "shop.yaml").write_text(SCENARIO.replace("SERVICE", service))
    main(["simulate", str(tmp_path / "shop.yaml"), "--explore", "--jobs", "1", "--json"])
    report = json.loads(capsys.readouterr().out)
    [failed] = [kill for kill in report["kills"] if kill["verdict"] != "holds"]
    assert "'claimed'" in cited_lines(" ".join([failed["line"], *failed["callers"]]), tmp_path)[-1]


@styles("to_thread", "sql function", "sql function and commit")
def test_check_all_finds_the_bug(style, tmp_path):
    (tmp_path / "shop.py").write_text(source(style))
    (tmp_path / "test_shop.py").write_text(PLAIN_TEST)
    found = check(tmp_path, "--palm-check-all test_shop.py")
    assert "error: lost effect in shop.place" in found.output
    assert "'claimed'" in cited_lines(found.text.partition("was killed after")[2], tmp_path)[0]


def run_check(folder, *options):
    (folder / "prepare.py").write_text(SETUP)
    command = [sys.executable, "-m", "palm", "check", "shop.py", "--setup", "prepare.py:setup", *options]
    return forked.run(command, cwd=folder, capture_output=True, text=True)


@styles("to_thread")
def test_palm_check_finds_the_bug_even_without_its_optional_runs(style, tmp_path):
    (tmp_path / "shop.py").write_text(source(style))
    done = run_check(tmp_path, "--only", "place", "--only-required")
    assert done.returncode == 1 and "published" in done.stdout, done


@styles("to_thread")
def test_no_search_fails_the_fix(style, load, slow_runs):
    shop = load(source(style, has_bug=False))
    explore(lambda sim: order(shop, sim))()
    with following_places():
        sweep = sweep_of(shop)
        assert sweep.run() is None and sweep.tried >= 9


# -- budgets ----------------------------------------------------------------------------------------------------------


def test_explore_names_the_places_that_a_budget_has_left_out_and_does_not_warn(
    load, slow_runs, tmp_path, capsys, recwarn
):
    shop = load(source("helper", has_bug=False))
    explore(budget_s=15.0)(lambda sim: order(shop, sim))()
    missed = capsys.readouterr().out.partition("the budget ended before a kill after ")[2]
    assert re.match(r"shop_\d+.py:\d+ from shop_\d+.py:\d+ in shop.place, .* and \d more", missed)
    assert not [warning for warning in recwarn if "kill" in str(warning.message)]
    killed = {fault.step for run in slow_runs for fault in run.injected if fault.point[:2] == ("kill", "after")}
    assert not {place_of(step).callers[0].text for step in killed} & {
        line.strip() for line in cited_lines(missed, tmp_path)
    }


def test_kills_at_other_places_follow_all_the_runs_of_an_explicit_budget(load, slow_runs):
    shop = load(source("helper", has_bug=False))
    explore(budget_s=10.0)(lambda sim: order(shop, sim))()
    within_budget = [run.plan for run in slow_runs]
    slow_runs.clear()
    explore(lambda sim: order(shop, sim))()
    assert [run.plan for run in slow_runs[: len(within_budget)]] == within_budget
    are_kills = [run.plan.points[0][:2] == ("kill", "after") for run in slow_runs[len(within_budget) :]]
    assert are_kills[0] and are_kills == sorted(are_kills, reverse=True)


def test_hypothesis_shrinks_a_failure_at_a_place(load, slow_runs, monkeypatch):
    monkeypatch.setattr(notes, "uncaptured", nullcontext)
    shop = load(source("helper"))

    @settings(max_examples=3, database=None)
    @given(count=st.integers(4, 5))
    @explore
    def test(sim, count):
        order(shop, sim, count)

    with pytest.raises(AssertionError, match="the event is lost"):
        test()


def test_sweep_names_the_places_that_its_limit_has_left_out(load, tmp_path):
    with following_places():
        sweep = sweep_of(load(source("to_thread")), max_examples=2)
        assert sweep.run() is None
    missed = sweep.summary().partition("no kill was tried after ")[2]
    assert "in shop.place" in missed and "'claimed'" in "".join(cited_lines(missed, tmp_path))


@pytest.mark.long
def test_palm_check_names_the_places_that_its_budget_has_left_out(tmp_path):
    (tmp_path / "shop.py").write_text(source("to_thread"))
    runs = json.loads(run_check(tmp_path, "--only", "place", "--only-required", "--json").stdout)["runs"]
    done = run_check(tmp_path, "--only", "place", "--only-required", "--max-runs", str(runs - 1))
    assert done.returncode == 0 and "note: no kill was tried after shop.py:" in done.stdout, done


def test_check_all_kills_after_a_place_that_follows_a_long_loop_in_the_same_helper(tmp_path):
    loop = "        for index in range(14):\n            await asyncio.to_thread(add, str(index))\n"
    (tmp_path / "shop.py").write_text(
        source("to_thread").replace("place(self) -> None:\n", f"place(self) -> None:\n{loop}")
    )
    (tmp_path / "test_shop.py").write_text(PLAIN_TEST)
    assert "error: lost effect in shop.place" in check(tmp_path, "--palm-check-all test_shop.py").output


def test_kills_at_other_places_cause_no_warning_about_runs_that_end_early(load, slow_runs, recwarn):
    shop = load(
        source("helper", has_bug=False).replace(
            "@palm.rpc\n    def place", "@palm.rpc(at_most_once=True)\n    def place"
        )
    )
    explore(faults=["kill", "delay"])(lambda sim: order(shop, sim, count=1))()
    assert sum(run.is_error_expected for run in slow_runs) > 8  # most of the runs within the budget are delays
    assert not [warning for warning in recwarn if "most runs" in str(warning.message)]


COUNTING_CLOCK = """
from palm.testing.suite_check.reruns import planner

planner.runs, real_rerun = [], planner.rerun  # a global of this module would be reset after each run
planner.rerun = lambda *arguments: planner.runs.append(None) or real_rerun(*arguments)
planner.cpu_time_s = lambda: len(planner.runs)
"""
SECOND_FUNCTION = """
class Hook(palm.RegisteredServer):
    def receive(self, key: str) -> None:
        if add("received"):
            add("published")
"""
SECOND_TEST = """
def test_hook(sim):
    setup(sim)
    sim.serve(shop.Hook, instances=2)
    sim.client().call("hook.receive", "a")
"""


def test_check_all_checks_every_function_before_the_other_places_of_any(tmp_path):
    """The budget is in runs. Both functions need 34 for their first rounds, and the first 11 more for its places."""
    loop = "        for index in range(12):\n            await asyncio.to_thread(add, str(index))\n"
    fixed = source("to_thread", has_bug=False).replace("place(self) -> None:\n", f"place(self) -> None:\n{loop}")
    (tmp_path / "shop.py").write_text(fixed + SECOND_FUNCTION)
    (tmp_path / "test_shop.py").write_text(COUNTING_CLOCK + PLAIN_TEST + SECOND_TEST)
    found = check(tmp_path, "--palm-check-all --palm-check-budget 38 test_shop.py")
    assert "error: lost effect in hook.receive" in found.output
    assert "partly checked: shop.place: no kill was tried after" in found.output
    assert "Checked 2 of 2 functions" in found.summary


def test_other_places_in_one_process_leave_the_budget_to_the_first_round_of_another(tmp_path):
    ledger = Ledger(str(tmp_path))
    early, late = Planner(ledger, budget_s=60), Planner(ledger, budget_s=60)
    early.check()
    early._began_s = cpu_time_s() - 100
    early._add_with_cost(Result("test", ["shop.place"]))
    early._began_s = late._began_s = cpu_time_s()
    late._check_budget()
    with pytest.raises(NotChecked, match="the budget was spent"):
        early._check_budget()


# -- writes that a search cannot reach ---------------------------------------------------------------------------------


def source_with_own_worker():
    """No message leads to the writes of a thread that takes its work from a `queue.Queue`."""
    worker = """
    def on_start(self):
        self.keys = queue.Queue()
        threading.Thread(target=self._work, daemon=True).start()

    def _work(self):
        while True:
            add(self.keys.get())  # in the background
            self.keys.task_done()

    @palm.rpc
    def place(self) -> None:
        self.keys.put("seen")
        self.keys.join()
"""
    usual = source("helper", has_bug=False)
    return "import queue" + usual.replace("\n    @palm.rpc\n    def place(self) -> None:\n", worker)


def test_sweep_kills_after_the_write_of_a_background_thread(load):
    with following_places():
        sweep = sweep_of(load(source_with_own_worker()))
        assert sweep.run() is None
    assert "no fault for" not in sweep.summary()
    assert any("# in the background" in line.text for _, place in sweep._hit for line in place.callers)


def test_check_all_names_the_writes_of_a_background_thread(tmp_path):
    (tmp_path / "shop.py").write_text(source_with_own_worker())
    (tmp_path / "test_shop.py").write_text(PLAIN_TEST)
    missed = check(tmp_path, "--palm-check-all test_shop.py").output.partition("no kill was tried after")[2]
    assert "# in the background" in cited_lines(missed, tmp_path)[1]


# -- the definitions --------------------------------------------------------------------------------------------------

LAYERS = {
    "call": "await inner()",
    "task": "await asyncio.create_task(inner())",
    "gather": "await asyncio.gather(inner(), inner())",
    "timeout": "await asyncio.wait_for(inner(), 60)",
    "thread": "await asyncio.to_thread(lambda: asyncio.run(inner()))",
    "pool": "await asyncio.wrap_future(POOL.submit(lambda: asyncio.run(inner())))",
    "loop": "for _ in range(SIZE): await inner()",
    "recursion": "await (outer(depth + 1) if depth < SIZE else inner())",
    "recursive tasks": "await asyncio.create_task(outer(depth + 1) if depth < SIZE else inner())",
}
LAYERED = """
import asyncio, concurrent.futures, palm, redis

POOL, SIZE = concurrent.futures.ThreadPoolExecutor(8), {size}

async def layer_0():
    redis.Redis("cache").incr("count")
{layers}
class Shop(palm.RegisteredServer):
    @palm.rpc
    async def place(self) -> None:
        await {top}()
        await {top}()
        await {top}()
"""


def run_layers(load, layers, size):
    functions = [
        f"\nasync def layer_{index}(depth=0):\n    "
        + LAYERS[name].replace("inner", f"layer_{index - 1}").replace("outer", f"layer_{index}")
        for index, name in enumerate(layers, 1)
    ]
    shop = load(LAYERED.format(size=size, layers="".join(functions), top=f"layer_{len(layers)}"))
    with Simulation(seed=0) as sim:
        sim.redis("redis://cache")
        sim.serve(shop.Shop)
        sim.client().call("shop.place", {})
    return sim


@settings(max_examples=8, deadline=None, suppress_health_check=["function_scoped_fixture"])
@given(layers=st.lists(st.sampled_from(sorted(LAYERS)), max_size=3), size=st.integers(1, 3))
@example(layers=["recursion", "thread", "recursive tasks", "loop"], size=3)
def test_each_calling_line_is_one_place_through_any_layers_and_following_changes_no_trace(layers, size, load):
    with following_places():
        sim = run_layers(load, layers, size)
    places = {place_of(step) for step in sim.timeline.steps if is_lasting_write(step)}
    assert len(places) == len({place.callers[0] for place in places}) == 3
    assert (
        sim.cluster.world.kernel.trace.hexdigest()
        == run_layers(load, layers, size).cluster.world.kernel.trace.hexdigest()
    )


@pytest.mark.parametrize("is_followed", [True, False])
def test_lasting_writes_in_postgres(is_followed, load):
    require("postgres")
    shop = load(source("sql function"))
    statements = {
        "SELECT count(*) FROM marks WHERE name IN (lower('A'))": False,
        "SELECT claim('a')": is_followed,
        "SELECT * FROM public.CLAIM ('a')": is_followed,
        "SELECT to_regprocedure('late()')": False,
        "CREATE FUNCTION late() RETURNS int LANGUAGE sql AS 'SELECT 1'": True,
        "SELECT late()": is_followed,
        "DELETE FROM marks WHERE false": True,
        "BEGIN": False,
        "SELECT claim('b')": False,
        "INSERT INTO marks VALUES ('c')": False,
        "COMMIT": True,
    }

    class Sql(palm.RegisteredServer):
        @palm.rpc
        def run_all(self) -> None:
            with shop.connect(autocommit=True) as db:
                for statement in statements:
                    db.execute(statement)

    with (
        following_places() if is_followed else nullcontext(),
        Simulation(seed=0) as sim,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("DATABASE_URL", sim.postgres(setup=shop.migrate))
        sim.serve(Sql)
        sim.client().call("sql.run_all", {})
    assert {step.description: is_lasting_write(step) for step in sim.timeline.executions[0].effects} == statements
