"""The comparison of shared variables has a bounded cost, and large tables do not hide the changes of small ones."""

from collections import Counter, OrderedDict, deque
from types import ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.sim.user_code.processes.mutable_parts import Snapshot
from palm.sim.user_code.processes.process_globals import ProcessGlobals, Sharing
from palm.testing.isolation.shared_changes import MAX_COMPARED_ITEMS, SharedChanges


class Row(list):
    """The garbage collector, and not a view, supplies the items of a subclass."""


sizes = st.sampled_from([1, 30, 400])
shapes = st.tuples(sizes, sizes, st.sampled_from([list, set, dict.fromkeys, Row]))


@settings(max_examples=25, deadline=None)
@given(st.lists(shapes, min_size=1, max_size=8))
def test_switch_compares_a_bounded_number_of_items_and_notices_changes(shapes):
    variables = {
        f"table{index}": [kind(range(columns)) for _ in range(rows)]
        for index, (rows, columns, kind) in enumerate(shapes)
    }
    variables |= {"sent": {"ann": [0]}, "fixture": []}
    module, state = ModuleType(__name__), ProcessGlobals()
    vars(module).update(variables)
    state.sharings.append((module, Sharing(variables)))
    changes, compared = SharedChanges(state), []
    state.before_switch(None)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Snapshot, "is_current", lambda self: not compared.append(len(self._items) + len(self._referents)))
        state.before_switch("server")
    assert 0 < sum(compared) <= MAX_COMPARED_ITEMS

    module.fixture.append(1)
    state.before_switch(None)
    module.sent["ann"][0] = 1
    module.table0.append([])
    state.before_switch("server")
    assert [name for _, name in changes.changed] == ["table0", "sent"]


@pytest.mark.parametrize("kind", [bytearray, deque, list, tuple, OrderedDict.fromkeys, Counter])
def test_large_container_is_not_read_to_learn_its_size(kind, monkeypatch):
    variables = {"table": kind(10_000 if kind is bytearray else range(10_000))}
    module, state = ModuleType(__name__), ProcessGlobals()
    vars(module).update(variables)
    state.sharings.append((module, Sharing(variables)))
    monkeypatch.setattr("palm.testing.isolation.shared_changes.parts_of", lambda value: pytest.fail("it was read"))
    SharedChanges(state)
    state.before_switch(None)
