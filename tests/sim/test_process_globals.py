"""A switch between processes notices every kind of change, although it compares most parts only in bulk."""

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from palm.sim.user_code.processes.process_globals import ProcessGlobals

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


@given(st.lists(st.tuples(st.sampled_from(["a", "b", None]), st.sampled_from(CHANGES))))
def test_each_process_sees_only_its_own_changes(steps):
    shared, state = load(), ProcessGlobals()
    separate = {process: load() for process in ("a", "b", None)}
    state.watch([shared])
    state.fork("a")
    state.fork("b")
    for process, change in steps:
        state.switch_to(process)
        assert eval(STATE, vars(shared)) == eval(STATE, vars(separate[process]))
        for module in (shared, separate[process]):
            exec(change, vars(module))
