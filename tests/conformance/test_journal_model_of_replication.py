"""A transaction that the journal confirms succeeds only on a primary whose standby has all that it has seen."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from random import Random

import pytest

from palm import JournalError, NoSuchJob
from palm.journal.urls import open_journal
from palm.ports.journal import Journal, confirmed_reads
from tests.conformance.test_journal_replication import WAITING, Pair
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

CHANGE, NO_CHANGE = "UPDATE counter SET count = count + ?", "UPDATE counter SET count = ? WHERE false"
STEPS = {
    "read": lambda tx: tx.execute("SELECT count FROM counter"),
    "notify": lambda tx: tx.notify("news"),
    "change": lambda tx: tx.execute(CHANGE, [1]),
    "defer a change": lambda tx: tx.defer(CHANGE, [1]),
    "buffer a change": lambda tx: tx.executemany(CHANGE, [[1]]),
    "find the work done": lambda tx: tx.execute(NO_CHANGE, [1]),
    "defer work that is done": lambda tx: tx.defer(NO_CHANGE, [1]),
}
STATES = ["healthy", "unreplicated", "fenced"]
"""The primary's. An unreplicated one has lost its synchronous standby, and a fenced one was made read-only."""


def transact(journal: Journal, kind: str, steps: list[str], has_answer: bool) -> str:
    with confirmed_reads() if kind == "confirmed read" else nullcontext():
        with journal.transaction(read_only=kind != "write") as tx:
            for step in steps:
                STEPS[step](tx)
            if has_answer:
                raise NoSuchJob("no")
    return "done"


class Model:
    def __init__(self, pair: Pair, stack: ExitStack) -> None:
        self.pair, self.state, self.count = pair, "healthy", 0
        urls = {
            "primary": pair.primary,
            "standby": pair.standby,
            "both": "host=127.0.0.1,127.0.0.1 port={1},{0} user=palm dbname=postgres".format(*pair.ports),
            # Hides the warning about a cancelled wait, which is the only sign of one.
            "quiet": f"{pair.primary}?options=-cclient_min_messages%3Derror",
        }
        self.journals = {name: stack.enter_context(closing(open_journal(url))) for name, url in urls.items()}
        self.observer = stack.enter_context(closing(open_journal(pair.primary)))
        self.threads = stack.enter_context(ThreadPoolExecutor(1))
        with self.observer.transaction() as tx:
            tx.execute("CREATE TABLE counter AS SELECT 0 AS count")
        pair.catch_up()

    def enter(self, state: str) -> None:
        pair = self.pair
        if "fenced" in (state, self.state):
            pair.configure(pair.primary, "default_transaction_read_only", "on" if state == "fenced" else "off")
        if "unreplicated" in (state, self.state):
            name, sync_state = ("nobody", "async") if state == "unreplicated" else ("*", "sync")
            pair.configure(pair.primary, "synchronous_standby_names", name)
            pair.wait_for(pair.primary, f"SELECT 1 FROM pg_stat_replication WHERE sync_state = '{sync_state}'")
        self.state = state

    def transact(self, rng: Random) -> None:
        server, kind = rng.choice(list(self.journals)), rng.choice(["write", "write", "read", "confirmed read"])
        steps = rng.choices(list(STEPS), k=rng.choice([0, 1, 1, 1, 2])) if kind == "write" else ["read"]
        has_answer = rng.random() < 0.25
        operation = partial(transact, self.journals[server], kind, steps, has_answer)
        outcome, story = self._outcome_of(operation), (self.state, server, kind, steps, has_answer)
        needs_confirmation = kind != "read" or has_answer
        if needs_confirmation and (server == "standby" or self.state != "healthy"):
            assert isinstance(outcome, JournalError) and outcome.reason == "unavailable", (outcome, story)
            reach(f"no confirmation: {'standby' if server == 'standby' else self.state}")
        else:
            assert isinstance(outcome, NoSuchJob) if has_answer else outcome == "done", (outcome, story)
        if not has_answer and server != "standby" and self.state != "fenced":  # even if its wait was cancelled
            self.count += sum("change" in step for step in steps)
        with self.observer.transaction(read_only=True) as tx:
            assert STEPS["read"](tx) == [(self.count,)], story

    def _outcome_of(self, operation: Callable[[], str]) -> str | BaseException:
        """Return the result or the error. A wait for a standby that is gone is cancelled, as by an operator."""
        call = self.threads.submit(operation)
        while self.state == "unreplicated" and not wait([call], 0.003).done:
            with self.observer.transaction(read_only=True) as tx:
                tx.execute(f"SELECT pg_cancel_backend(pid) {WAITING}")
        return call.exception(60) or call.result()


@pytest.mark.reaches("no confirmation: standby", "no confirmation: unreplicated", "no confirmation: fenced")
def test_only_a_replicated_primary_confirms_a_transaction(replicated_postgres: tuple[int, int]) -> None:
    @random_examples(2)
    def check(seed: int) -> None:
        rng = Random(seed)
        for state in [*rng.sample(STATES[1:], 2), "healthy"]:
            model.enter(state)
            for _ in range(50 if state == "unreplicated" else 20):
                model.transact(rng)

    with ExitStack() as stack:
        model = Model(Pair(replicated_postgres), stack)
        check()
