"""Messages that the scheduler takes back from a thread still run in the order of their arrival."""

from collections import deque
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Batch, Header, JobId, Stage, Status
from palm.runtime.scheduler import Scheduler
from palm.runtime.user_code.declarations.capacity import Capacity
from palm.runtime.user_code.function_stats import FunctionStats

HEADER = Header(JobId("client", 0, 0), (Stage("work", "run"),), 0)
FAST_NS, SLOW_NS = 1_000, 200_000_000


class Thread:
    """Stands in for the host and the invoker. The test decides when it runs a message or reports skipped ones."""

    def __init__(self):
        self.clock_ns = 0
        self.stats_of = {"run": FunctionStats()}
        self.executor = SimpleNamespace(busy_ns=self.now)
        self.callbacks = deque()
        self.started = deque()
        self.skipped = []
        self.executed = []
        capacities = {"run": Capacity(calls=1, batch=0, rate=0, is_plain=True)}
        self.scheduler = Scheduler(self, "work", capacities, lambda *events: None, in_order=False)
        self.scheduler.invoker = self

    def now(self):
        return self.clock_ns

    def call_soon(self, callback):
        self.callbacks.append(callback)

    def invoke(self, invoke):
        self.started += [(invoke.invoke_id, sequence) for sequence in invoke.batch.sequences]

    def withdraw(self, job, invoke_id):
        self.skipped += [message for message in self.started if message[0] == invoke_id]
        self.started = deque(message for message in self.started if message[0] != invoke_id)

    def run_next(self, took_ns):
        invoke_id, sequence = self.started.popleft()
        self.executed.append(sequence)
        self.clock_ns += took_ns
        self.report(Finished(invoke_id, [sequence], [b""], None))

    def report_skipped(self, rng):
        """Report any of one batch's skipped messages, since the thread and the event loop each report some."""
        invoke_id, _ = rng.choice(self.skipped)
        sequences = [sequence for other_id, sequence in self.skipped if other_id == invoke_id]
        sequences = rng.sample(sequences, rng.randint(1, len(sequences)))
        self.skipped = [message for message in self.skipped if message[1] not in sequences]
        self.report(Finished(invoke_id, sequences, [b""] * len(sequences), [Status.CANCELLED] * len(sequences)))

    def report(self, finished):
        self.scheduler.on_reported(finished)
        while self.callbacks:
            self.callbacks.popleft()()


@given(st.lists(st.integers(1, 30), min_size=1, max_size=4), st.randoms(use_true_random=True))
def test_messages_keep_their_order_however_the_skipped_ones_are_reported(batch_sizes, rng):
    thread = Thread()
    count = 0
    for invoke_id, size in enumerate(batch_sizes):
        batch = Batch(HEADER, 0, range(count, count + size), [b""] * size)
        thread.scheduler.submit(Invoke(invoke_id, batch, None))
        count += size

    while thread.started or thread.skipped:
        if thread.skipped:
            thread.report_skipped(rng)
        else:
            thread.run_next(SLOW_NS if rng.random() < 0.1 else FAST_NS)

    assert thread.executed == list(range(count))
