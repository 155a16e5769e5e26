"""Counts what one message of each shape costs in the simulator. The counts do not depend on the machine's speed.

python -m tests.budgets.costs [SHAPE ...]            # print the costs beside the recorded ones
python -m tests.budgets.costs --record [SHAPE ...]   # and record them as the new baseline
python -m tests.budgets.costs --calls SHAPE          # list the functions that are called most
"""

from __future__ import annotations

import argparse
import cProfile
import json
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import palm
from palm.core.route import parse_route
from palm.testing.simulate import Simulation
from tests.budgets.shapes import INSTANCES, SERVERS, SHAPES

RECORDED = Path(__file__).with_name("recorded.json")

_PACKAGE = f"{Path(palm.__file__).parent}/"
_SIMULATOR = tuple(_PACKAGE + name for name in ("sim", "testing", "scenario", "fake_etcd"))
_RECORDERS = tuple(f"{_PACKAGE}sim/{name}" for name in ("timeline", "recorder.py", "user_code/origin.py"))
"""The parts of the simulator that call PALM's functions only to describe a run."""


class Cost(NamedTuple):
    """The cost of one message."""

    simulated_us: float
    """Functions take no time and a frame takes 100 us, so this counts round trips and waits for timers."""
    frames: float
    calls: float
    """Calls of PALM's Python functions in all processes, without those of the simulator itself."""


class FrameCounter:
    """Implements `palm.sim.network.Observer`."""

    def __init__(self) -> None:
        self.count = 0

    def frame(self, pipe, now, fate, arrival, parts) -> None:
        self.count += 1

    def missed(self, pipe, now) -> None:
        pass


def measure(name: str) -> tuple[Cost, Counter[str]]:
    """Run a job of this shape on a warm cluster. Return its cost, and the calls for each message by function."""
    route, inputs, parts = SHAPES[name]
    payloads = [b'{"a":%d}' % (number % 200) for number in range(inputs)]
    frames, profile = FrameCounter(), cProfile.Profile(builtins=False)
    with Simulation() as sim:
        sim.cluster.wrap = lambda instance, function: function  # tracing each call would only slow the profile down
        for server in dict.fromkeys([stage.server for stage in parse_route(route)] + ["other"] * (name == "nested")):
            sim.serve(SERVERS[server], name=server, instances=INSTANCES.get(server, 1))
        client = sim.client()
        list(client.map(payloads[:4], route))
        sim.cluster.world.network.observer = frames
        started = sim.now
        with profile:
            job = client.job(payloads, route)
            list(client.submit(job))
        assert job.ledger.delivered == inputs
        took_us, frame_count = (sim.now - started) * 1e6, frames.count
    messages, calls = inputs * parts, Counter[str]()
    entries = profile.getstats()
    counts = [(entry.code, entry.callcount) for entry in entries]
    for entry in entries:
        if entry.code.co_filename.startswith(_RECORDERS):
            counts += [(callee.code, -callee.callcount) for callee in entry.calls or ()]
    for code, count in counts:
        if code.co_filename.startswith(_PACKAGE) and not code.co_filename.startswith(_SIMULATOR):
            calls[f"{code.co_filename.removeprefix(_PACKAGE)}:{code.co_qualname}"] += count / messages
    return Cost(round(took_us / messages, 2), round(frame_count / messages, 4), round(calls.total(), 2)), calls


def recorded() -> dict[str, Cost]:
    return {name: Cost(**cost) for name, cost in json.loads(RECORDED.read_text()).items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shapes", nargs="*", default=list(SHAPES))
    parser.add_argument("--record", action="store_true")
    parser.add_argument("--calls", action="store_true")
    args, costs = parser.parse_args(), recorded()
    print(f"{'shape':20}", *(f"{field + ' (recorded)':>24}" for field in Cost._fields))
    for name in args.shapes:
        before = costs.get(name, Cost(0, 0, 0))
        costs[name], calls = measure(name)
        print(f"{name:20}", *(f"{f'{new} ({old})':>24}" for new, old in zip(costs[name], before, strict=True)))
        for function, count in calls.most_common(20 if args.calls else 0):
            print(f"{count:10.2f}  {function}")
    if args.record:
        lines = (f'  "{name}": {json.dumps(costs[name]._asdict())}' for name in SHAPES if name in costs)
        RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
