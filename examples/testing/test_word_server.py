"""Property-based tests to copy for your own server: `pytest examples/testing`.

They run your real server class and the real client in one process, with a simulated network, registry and clock. A
six-second outage takes milliseconds, and the same seed always gives the same run. Hypothesis generates the faults, and
shrinks any failure to the few faults that matter.
"""

from collections import Counter

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from palm import HandlerFailed, RegisteredServer
from palm.testing import Simulation, simulate

PHASES = set(Phase) - {Phase.explain}  # that phase would more than double the time to shrink a failure


# Replace this with an import of your own server. It needs no changes to be tested.
class WordServer(RegisteredServer):
    def count(self, message):
        return b"%d" % len(message.split())

    def longest(self, message):
        return max(message.split(), key=len)  # raises ValueError for a blank line


# -- results ----------------------------------------------------------------------------------------------------------


# The simplest property: calling the function through a cluster gives the same result as calling it directly.
@settings(max_examples=25, deadline=None, phases=PHASES)
@given(st.lists(st.binary(max_size=40), max_size=30))
def test_cluster_gives_the_same_counts_as_a_direct_call(lines):
    with simulate(WordServer, name="words", instances=2) as sim:
        results = list(sim.client().map(lines, "words.count", ordered=True))
    assert results == [WordServer().count(line) for line in lines]


# An exception fails only its own message. With `errors="yield"`, the error takes the place of the result.


@settings(max_examples=25, deadline=None, phases=PHASES)
@given(st.lists(st.sampled_from([b"", b"   ", b"a word", b"some more words"]), max_size=30))
def test_a_line_without_words_fails_alone(lines):
    with simulate(WordServer, name="words", instances=2) as sim:
        client = sim.client()
        job = client.job(lines, ["words.longest"], ordered=True, errors="yield")
        results = list(client.submit(job))
    for line, result in zip(lines, results, strict=True):
        if line.split():
            assert result == max(line.split(), key=len)
        else:
            assert isinstance(result, HandlerFailed) and result.kind == "ValueError"


# -- faults -----------------------------------------------------------------------------------------------------------

# A fault is a plain tuple, so that Hypothesis can generate, shrink and print it. Instances are named after their
# server: words[0], words[1] and so on. The client runs on the host `client`, and the registry on `registry`.
INSTANCES = ["words[0]", "words[1]", "words[2]"]

seconds = st.floats(0.5, 8.0).map(lambda s: round(s, 2))  # rounded to make failures easier to read
crashes = st.tuples(st.just("crash"), seconds, st.sampled_from(INSTANCES))
others = st.one_of(
    st.tuples(st.just("drain"), seconds, st.sampled_from(INSTANCES)),
    st.tuples(st.just("freeze"), seconds, st.sampled_from(INSTANCES)),
    st.tuples(st.just("cut"), seconds, st.sampled_from(INSTANCES)),
    st.tuples(st.just("registry-down"), seconds, st.just("registry")),
)
# At most two crashes: after three, PALM would treat the affected messages as poison and dead-letter them.
scripts = st.builds(list.__add__, st.lists(crashes, max_size=2), st.lists(others, max_size=4))


def inject(sim: Simulation, fault):
    kind, at, instance = fault
    if kind == "crash":  # like SIGKILL, with a restart three seconds later
        sim.at(at, lambda: sim.crash(instance))
        sim.at(at + 3.0, lambda: sim.restart(instance))
    elif kind == "drain":  # like Ctrl-C
        sim.at(at, lambda: sim.drain(instance))
        sim.at(at + 3.0, lambda: sim.restart(instance))
    elif kind == "freeze":  # like SIGSTOP
        sim.at(at, lambda: sim.freeze(instance, seconds=4.0))
    elif kind == "cut":  # use f"client -> {who}" to cut only one direction
        sim.at(at, lambda: sim.cut(f"client <-> {instance}", seconds=4.0))
    else:
        sim.at(at, lambda: sim.registry_down(seconds=6.0))


# The simulator does not time your code, so `service_s` says how long a message takes. Here the job takes 2.7 s (20
# messages of 400 ms on three instances), which is long enough for faults to hit it.


@settings(max_examples=10, deadline=None, phases=PHASES)
@given(scripts, st.integers(0, 2**32))
def test_every_line_is_counted_once_whatever_goes_wrong(script, seed):
    lines = [b"word " * (n % 7) for n in range(20)]
    with simulate(WordServer, name="words", instances=3, seed=seed, service_s=0.4) as sim:
        for fault in script:
            inject(sim, fault)
        client = sim.client()
        job = client.job(lines, ["words.count"])
        results = Counter(client.submit())
        assert results == Counter(b"%d" % len(line.split()) for line in lines)
        assert job.ledger.adds_up and job.ledger.delivered == len(lines)


# -- timing -----------------------------------------------------------------------------------------------------------


# Simulated time is exact, so you can assert on it. Here, one frozen instance of three must not stall the job.
@settings(max_examples=10, deadline=None, phases=PHASES)
@given(st.sampled_from(INSTANCES), st.floats(0.1, 2.0))
def test_a_frozen_instance_does_not_hold_up_the_job(instance, at):
    with simulate(WordServer, name="words", instances=3, seed=1, service_s=0.25) as sim:
        client = sim.client()
        client.call("words.count", b"is everybody there?")
        sim.at(at, lambda: sim.freeze(instance, seconds=60.0))
        began = sim.now
        assert len(list(client.map([b"word"] * 32, "words.count"))) == 32
        assert sim.now - began < 20.0


# -- reproducing a failure --------------------------------------------------------------------------------------------


# Hypothesis prints the seed of a failing run. The same seed gives the same run, as `trace_hash` shows.
@pytest.mark.parametrize("seed", [0, 7])
def test_one_seed_is_one_run(seed):
    def run():
        with simulate(WordServer, name="words", instances=3, seed=seed, service_s=0.1) as sim:
            sim.at(0.5, lambda: sim.crash("words[1]"))
            list(sim.client().map([b"word"] * 20, "words.count"))
            return sim.trace_hash

    assert run() == run()
