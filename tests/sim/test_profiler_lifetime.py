"""The profiler that looks for real I/O may use up its budget during a garbage collection."""

import os
import subprocess
import sys

PROGRAM = """
import gc
import palm
from palm.sim.user_code.unsupported import real_io
from palm.testing import Simulation

def allocate():
    return []

class Busy(palm.RegisteredServer):
    def work(self, payload):
        thresholds = gc.get_threshold()
        gc.set_threshold(1, 10**6, 10**6)  # so the frame that Python creates for the profiler starts a collection
        kept = [allocate() for _ in range(100)]
        gc.set_threshold(*thresholds)
        return payload

with Simulation() as sim:
    sim.serve(Busy)
    client = sim.client()
    for budget in range(real_io.EVENTS_PER_SWITCH, real_io.EVENTS_PER_SWITCH + 200):
        real_io.MAX_PROFILE_EVENTS = budget
        sim.real_io.follow_calls()
        client.call("busy.work", b"")
"""


def test_profiler_that_stops_during_a_collection_is_not_freed():
    """Python 3.11 then calls it once more, without holding a reference."""
    environment = os.environ | {"PYTHONMALLOC": "debug"}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
