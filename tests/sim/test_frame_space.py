"""The cost of a call does not depend on the depth at which a simulation is started."""

from __future__ import annotations

import resource

from palm.sim.frame_space import starts_new_chunk


@starts_new_chunk
def page_faults_of_many_calls():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(1000):
        at_depth(3, int)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before


def at_depth(depth, function):
    return at_depth(depth - 1, function) if depth else function()


def test_calls_cause_no_page_faults_at_any_depth():
    assert max(at_depth(depth, page_faults_of_many_calls) for depth in range(200)) < 500
