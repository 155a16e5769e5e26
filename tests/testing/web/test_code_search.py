"""The search of a test's code for its calls of `serve_web`."""

from __future__ import annotations

from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.testing.isolation import reachable_code
from palm.testing.isolation.web_tests import calls_serve_web, serves_one_plain_process

COUNT = 7
numbers = st.sets(st.integers(0, COUNT - 1), max_size=2)


@given(st.lists(numbers, min_size=COUNT, max_size=COUNT), numbers, st.permutations(range(COUNT)))
def test_the_index_agrees_with_a_new_search_and_reads_each_function_once(callees, serving, order):
    namespace = {}
    for number, called in enumerate(callees):
        calls = [f"f{other}()" for other in called] + ["sim.serve_web()"] * (number in serving)
        exec(compile(f"def f{number}(sim): [{', '.join(calls)}]", __file__, "exec"), namespace)
    tests = [[namespace[f"f{number}"]] for number in order]
    expected = list(map(calls_serve_web, tests))
    index = reachable_code.MentionIndex("serve_web")
    with mock.patch.object(reachable_code, "_named_by", wraps=reachable_code._named_by) as read:
        assert list(map(index.is_reachable_from, tests * 2)) == expected * 2
    assert read.call_count == COUNT


class Base:
    def serve_one(self, sim):
        sim.serve_web(app=print, instances=1, realistic=False)

    def serve_two(self, sim):
        sim.serve_web(print, name="pair", instances=2)

    @property
    def admin(self):
        return self.sim.serve_web(print, name="admin")


class Siblings(Base):
    def one_by_default(self, sim):
        sim.serve_web(print)

    def one_through_a_helper(self, sim):
        super().serve_one(sim)

    def more_through_a_helper(self, sim):
        sim.serve_web(print)
        self.serve_two(sim)

    def more_through_a_sibling(self, sim):
        self.more_through_a_helper(sim)

    def more_by_a_variable(self, sim, count):
        sim.serve_web(print, instances=count)

    def more_by_options(self, sim, options):
        sim.serve_web(print, **options)

    def more_by_names(self, sim):
        sim.serve_web(print)
        sim.serve_web(print, name="admin")

    def more_by_an_alias(self, sim):
        sim.serve_web(print)
        serve = sim.serve_web
        serve(print, name="admin")

    def more_by_a_computed_name(self, sim, helper):
        sim.serve_web(print)
        getattr(self, helper)(sim)

    def one_with_an_imported_application(self, sim):
        from wsgiref.simple_server import demo_app

        sim.serve_web(demo_app)

    def more_through_an_imported_helper(self, sim):
        from helpers import serve_admin

        sim.serve_web(print)
        serve_admin(sim)

    def more_through_a_property(self, sim):
        sim.serve_web(print)
        self.admin.client()

    def more_by_a_restart(self, sim):
        sim.serve_web(print)
        sim.restart("web[0]")

    def more_by_scaling(self, sim):
        sim.serve_web(print)
        sim.scale("web", 2)


@pytest.mark.parametrize("name", [name for name in vars(Siblings) if not name.startswith("_")])
def test_siblings_are_ignored_only_if_the_test_certainly_serves_one_process(name):
    assert serves_one_plain_process([vars(Siblings)[name], Siblings]) == name.startswith("one")


def test_fixtures_count_as_part_of_the_test():
    assert not serves_one_plain_process([Siblings.one_by_default, Siblings, Siblings().serve_two])


def test_a_fixture_in_another_file_may_add_processes(tmp_path):
    fixture = eval(compile("lambda sim: sim.scale('web', 2)", tmp_path / "conftest.py", "eval"))
    assert not serves_one_plain_process([Siblings.one_by_default, Siblings, fixture])
