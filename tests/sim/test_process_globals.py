"""A switch between processes notices every kind of change, although it compares most parts only in bulk."""

from dataclasses import replace
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.processes import change_detector
from palm.sim.user_code.processes.process_globals import ProcessGlobals, Sharing

SOURCE = """
from collections import OrderedDict, deque

class Items(list):
    pass

class Pair:
    __slots__ = ("left", "right")

def make_cell():
    value = 0
    return (lambda: value).__closure__[0]

number, table, ordered, first, second = 0, {"a": 0}, OrderedDict(a=0, b=0), [0], []
members, line, data, items, pair, cell = set(), deque(), bytearray(), Items(), Pair(), make_cell()
pair.left = 0
"""
CHANGES = [
    "number += 1",
    "Pair.limit = number",
    "table[str(number)] = table.popitem()[1]",
    "ordered.move_to_end(next(iter(ordered)))",
    "first and second.insert(0, first.pop())",
    "members ^= {0}",
    "line.append(0)",
    "data.append(0)",
    "items.append(0)",
    "pair.left += 1",
    "pair.right = pair.left",
    "cell.cell_contents += 1",
    "pass",
]
STATE = """number, getattr(Pair, "limit", None), table, ordered, first, second, members, line, data, items, pair.left, \
getattr(pair, "right", None), cell.cell_contents"""


def load():
    module = ModuleType("state")
    exec(SOURCE, vars(module))
    return module


@given(st.lists(st.tuples(st.sampled_from(["a", "b", None]), st.sampled_from(CHANGES))), st.integers(1, 20))
def test_each_process_sees_only_its_own_changes(steps, parts_per_block):
    with patched(change_detector, "PARTS_PER_BLOCK", parts_per_block):
        shared, state = load(), ProcessGlobals()
        state.watch([shared])
        for _ in range(2):  # the second run begins with what the first has learned
            run_and_compare(steps, shared, state)
            state.reset()
            assert eval(STATE, vars(shared)) == eval(STATE, vars(load()))


def run_and_compare(steps, shared, state):
    separate = {process: load() for process in ("a", "b", None)}
    state.fork("a")
    state.fork("b")
    for process, change in steps:
        state.switch_to(process)
        if change == "pass":  # a late import, which extends the last block
            state.import_for_all(load(), lambda: None)
        assert eval(STATE, vars(shared)) == eval(STATE, vars(separate[process]))
        for module in (shared, separate[process]):
            exec(change, vars(module))


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_changes_of_an_import_to_another_module_outlast_the_run(is_nested, is_shared):
    """Django imports its URLs in the first request, and they import the routers that they then attach."""
    state = ProcessGlobals(lambda holder: Sharing(shared={"table"} if is_shared else ()))
    inner = load()
    state.watch([ModuleType("test")] if is_nested else [inner])

    def import_outer():
        if is_nested:
            state.import_for_all(inner, lambda: None)
        inner.table["route"] = 1

    state.fork("a")
    state.import_for_all(ModuleType("outer"), import_outer)
    inner.table["request"] = 2
    state.reset()
    assert inner.table == {"a": 0, "route": 1}


@given(st.lists(st.sampled_from(["run", "import", "nested import"]), max_size=6))
def test_an_import_never_preserves_a_runs_changes_to_shared_objects(authors):
    state = ProcessGlobals(lambda holder: Sharing(shared={"table", "second", "members"}))
    module = load()
    state.watch([module])
    state.fork("a")

    def change(number, author):
        if author == "nested import":
            state.import_for_all(ModuleType("outer"), lambda: change(number, "import"))
        elif author == "import":
            state.import_for_all(ModuleType("inner"), lambda: change(number, "run"))
        else:
            module.table[number] = 0
            module.second.append(number)
            module.members.add(number)

    for number, author in enumerate(authors):
        change(number, author)
    state.reset()
    imported = [number for number, author in enumerate(authors) if author != "run"]
    imported_first = [number for number in imported if "run" not in authors[:number]]
    assert list(module.table) == ["a", *imported]
    assert module.second == sorted(module.members) == imported_first


def test_a_late_import_does_not_read_every_part_again():
    """Otherwise an application's hundreds of migrations would cost the square of their number."""
    state, large, reads = ProcessGlobals(), ModuleType("large"), []
    large.rows = [[] for _ in range(10 * change_detector.PARTS_PER_BLOCK)]
    state.watch([large])
    state.parts[:] = [replace(part, read=lambda read=part.read: reads.append(1) or read()) for part in state.parts]
    state.fork("a")
    reads.clear()
    state.import_for_all(load(), lambda: None)
    state.switch_to(None)
    assert len(reads) <= 2 * change_detector.PARTS_PER_BLOCK
