"""A scenario gets the true verdict however its fakes keep their connections, records and common variables."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from itertools import product

import pytest

from palm.errors import HarnessError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.fake_compatibility import analyze_fakes
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.testbed.run import run_real
from tests.scenario.fake_programs import COMMON, CONNECTIONS, COUNTS, LAYOUTS, with_connection, with_two_fakes
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require


def combinations(styles):
    """Pair each layout with each style. All but one pair for each layout are `long`."""
    for (row, layout), (column, style) in product(enumerate(LAYOUTS), enumerate(styles)):
        count = list(COUNTS)[(3 * row + 2 * column) % len(COUNTS)]
        yield pytest.param(layout, style, count, marks=() if row == column else pytest.mark.long)


def assert_true_verdicts(write, folder, run=run):
    for bug in (False, True):
        result = run(write(folder / str(bug), bug=bug), 1)
        problems = [check.why for check in result.checks if check.verdict is not Verdict.HOLDS]
        assert bool(problems) == bug and all("wrong count" in problem for problem in problems), problems


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


@pytest.mark.parametrize(("layout", "common", "count"), list(combinations(COMMON)))
def test_two_applications_keep_apart_the_variables_that_no_check_uses(tmp_path, layout, common, count):
    assert_true_verdicts(partial(with_two_fakes, layout=layout, common=common, count=count, programs=True), tmp_path)


@pytest.mark.parametrize(("layout", "style", "count"), list(combinations(CONNECTIONS)))
def test_records_stay_visible_next_to_connections_that_cannot_be_shared(tmp_path, layout, style, count):
    require("postgres")
    programs = layout not in ("late-import", "computed")  # two programs would get the same cached module
    write = partial(with_connection, layout=layout, style=style, count=count, driver="postgres", programs=programs)
    assert_true_verdicts(write, tmp_path)


def test_check_sees_the_records_of_a_handler_that_a_decorator_registers(tmp_path):
    read = with_two_fakes(tmp_path, "one-file", "list", "list", bug=False, programs=True)
    registry = "handlers = []\ndef register(handler): handlers.append(handler)\n@register\ndef record():"
    edit(tmp_path / "outside.py", "def record():", registry)
    edit(tmp_path / "outside.py", "note(); record()", "note(); handlers[0]()")
    assert run(read, 1).verdict is Verdict.HOLDS


def test_two_applications_and_a_check_each_get_their_own_pool(tmp_path):
    def write(folder, bug):
        read = with_two_fakes(folder, "one-file", "nothing", "list", bug=bug, programs=False)
        connect = f"def connect(): return sqlite3.connect({str(folder / 'pay.db')!r}, check_same_thread=False)"
        edit(folder / "outside.py", "def use(): pass", connect + CONNECTIONS["counter"])
        edit(folder / "outside.py", "    if environ", "    query()\n    if environ")
        return read

    assert_true_verdicts(write, tmp_path)


@pytest.mark.parametrize("count", ["list", "number", "attribute"])
def test_repeat_does_not_hide_a_violation_that_a_program_raises(tmp_path, count):
    read = with_connection(tmp_path, "one-file", "closed-attribute", count, "sqlite", bug=True, programs=True)
    edit(tmp_path / "outside.py", 'assert count() == 1, "wrong count"', "if count() > 1 and hasattr(_, 'close'): 1 / 0")
    result = run(read, 1)
    assert result.verdict is Verdict.BROKEN
    assert "repeated, and they got their own `books.db`, without" in result.private_variables


def edited(write, *changes):
    def write_and_edit(folder, bug):
        read = write(folder, bug=bug, programs=True)
        for file, old, new in changes:
            edit(folder / f"{file}.py", old, new)
        return read

    return write_and_edit


TWO_FAKES = partial(with_two_fakes, layout="neighbour", common="list", count="http")
CLOSED = partial(with_connection, layout="from-import", style="closed", count="list", driver="sqlite")
MODEL = """from sqlalchemy import Column, Integer
class Charge(Base):
    __tablename__, id = "charge", Column(Integer, primary_key=True)
"""
VARIANTS = {
    "method-named-like-a-global": edited(TWO_FAKES, ("audit", "state.use()", "{}.keys()")),
    "attribute-of-application": edited(TWO_FAKES, ("audit", "state.use()", "import outside; outside.bank.__name__")),
    "global-created-in-function": edited(
        TWO_FAKES, ("state", "keys = []", "def reset():\n    global keys\n    keys = []\nreset()")
    ),
    "common-logger": edited(
        partial(TWO_FAKES, common="nothing", count="list"),
        ("state", "def use()", "import logging\nlog = logging.getLogger()\nboth = (paid, labels)\ndef use()"),
        ("state", "return paid", "return both[0]"),
        ("outside", "    if environ", "    log.debug('request')\n    if environ"),
    ),
    "orm-base-in-neighbour": edited(
        TWO_FAKES,
        ("state", "def use(): pass", "from sqlalchemy import orm\nBase = orm.declarative_base()\ndef use(): Base"),
        ("outside", "def carrier", MODEL + "def carrier"),
    ),
    "key-named-like-a-record": edited(CLOSED, ("outside", "def use():", "def use():\n    {}['paid'] = 1")),
    "counter-without-pool": edited(
        partial(CLOSED, count="number"),
        ("outside", "def query():", "def query():\n    global total\n    total += 0"),
        ("outside", "count(): return total", "count(): return current_total()"),
    ),
    "neighbour-reset-on-import": edited(
        partial(CLOSED, layout="neighbour"),
        ("outside", "def bank", "paid.clear()\ndef bank"),
        ("audit", "import state", "import outside, state"),
    ),
}


@pytest.mark.parametrize("variant", VARIANTS)
def test_verdict_does_not_depend_on_how_the_fake_is_written(tmp_path, variant):
    assert_true_verdicts(VARIANTS[variant], tmp_path)


@pytest.mark.parametrize("layout", ["one-file", "neighbour"])
@pytest.mark.parametrize(
    "body",
    [
        "mine.append(1); assert mine == [1]",
        "mine.append(1); time.sleep(20); assert paid and mine == [1]",
        "time.sleep(20); assert alias",
    ],
    ids=["own-variable", "records", "alias"],
)
def test_programs_see_a_fakes_records_and_keep_their_own_variables(tmp_path, layout, body):
    def write(folder, bug):
        read = with_two_fakes(folder, layout, "nothing", "list", bug=bug, programs=False)
        with open(folder / "outside.py", "a") as file:
            file.write(f"\nimport time\nmine = []\nalias = paid\ndef send(client): {body}\n")
        with open(read.file, "a") as file:
            file.write(f"programs: {[{'id': name, 'host': 'one', 'run': 'outside.py:send'} for name in 'ab']}")
        return load(read.file)

    assert_true_verdicts(write, tmp_path)


@pytest.mark.parametrize("price", ["2", "int(os.environ.get('PRICE', 2))", "{'book': 2}"])
def test_programs_that_read_a_fakes_setting_keep_their_variables(tmp_path, price):
    read = with_two_fakes(tmp_path, "one-file", "nothing", "list", bug=False, programs=False)
    with open(tmp_path / "outside.py", "a") as file:
        file.write(f"\nPRICE = {price}\nbank.price = PRICE\nmine = [2]\ndef send(client): mine.pop(), PRICE\n")
    with open(read.file, "a") as file:
        file.write(f"programs: {[{'id': name, 'host': 'one', 'run': 'outside.py:send'} for name in 'ab']}")
    read = load(read.file)
    assert run(read, 1).verdict is Verdict.HOLDS
    [warning] = analyze_fakes(read).warnings()
    assert "each program gets its own `mine`" in warning


def test_program_that_merges_a_variable_of_two_applications_gets_a_warning(tmp_path):
    read = with_two_fakes(tmp_path, "one-file", "list", "list", bug=False, programs=False)
    edit(tmp_path / "outside.py", "def use(): pass", "def use(): pass\ndef reset(client): keys.clear()")
    with open(read.file, "a") as file:
        file.write("programs: [{id: reset, host: one, run: 'outside.py:reset'}]")
    [warning] = analyze_fakes(load(read.file)).warnings()
    assert "service bank shares `keys` with another fake" in warning


def test_closed_database_in_memory_is_not_replaced_by_an_empty_one(tmp_path):
    read = edited(CLOSED, ("outside", 'os.environ["DB"]', '":memory:"'))(tmp_path, bug=True)
    with pytest.raises(HarnessError, match="closed database"):
        run(read, 1)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("def use(): pass", "def get(): return paid, labels\nboth = get()\ndef use(): both", "may not see its `paid`"),
        ("def use(): pass", "both = (paid, labels)\ndef use(): both", "may not see its `paid`"),
        ("def use(): pass", "def use(name='os'): __import__(name)", "by a computed name"),
    ],
)
def test_records_that_a_check_may_miss_get_a_warning(tmp_path, old, new, expected):
    read = with_two_fakes(tmp_path, "one-file", "list", "list", bug=False, programs=False)
    assert not analyze_fakes(read).warnings()
    edit(tmp_path / "outside.py", old, new)
    [warning] = analyze_fakes(read).warnings()
    assert expected in warning


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    ["palm simulate", "palm simulate --seeds 1..2", "palm simulate --world real", "pytest -o palm_scenarios=."],
)
def test_warning_about_private_variables_is_printed_once(tmp_path, command):
    read = with_connection(tmp_path, "one-file", "closed", "list", "sqlite", bug=False, programs=False)
    arguments = [sys.executable, "-m", *command.split(), read.file]
    output = subprocess.check_output(arguments, cwd=tmp_path, stderr=subprocess.STDOUT, text=True)
    assert output.count("their own `db`") == 1, output


@pytest.mark.long
@pytest.mark.parametrize(
    "write",
    [
        partial(with_connection, layout="from-import", style="closed", count="list", driver="sqlite"),
        partial(with_two_fakes, layout="package", common="list", count="number"),
    ],
    ids=["closed", "common"],
)
def test_real_processes_give_the_same_verdicts(tmp_path, write):
    def run_on_processes(read, seed):
        return run_real(read, read.file, seed, command=COMMAND)

    with cheap_processes():
        assert_true_verdicts(partial(write, programs=False), tmp_path, run_on_processes)
