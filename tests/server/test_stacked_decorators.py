"""An outer decorator replaces the options of an inner one, and the server names those that are lost."""

from __future__ import annotations

import re
from random import Random

import palm
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples

OPTIONS = {
    "at_most_once": True,
    "timeout": 20,
    "concurrency": 2,
    "rate": "5/s",
    "backoff": 1,
    "max_backoff": 9,
    "cancellable": False,
    "cold_start": 1,
    "retry_on": OSError,
}


def test_server_names_exactly_the_lost_options(caplog) -> None:
    @random_examples(30)
    def check(seed: int) -> None:
        rng = Random(seed)

        def charge(self, cents: int) -> int:
            return cents

        given, kept = set(), set()
        for decorator in rng.choices([palm.rpc, palm.function], k=rng.randint(1, 3)):
            names = rng.sample(list(OPTIONS), rng.randint(0, 3))
            charge = decorator(**{name: OPTIONS[name] for name in names})(charge)
            given.update(names)
            if names or decorator is palm.function:  # a bare `rpc` leaves the options alone
                kept = set(names)
        caplog.clear()
        with simulate(type("Bank", (palm.RegisteredServer,), {"charge": charge}), name="bank") as sim:
            sim.run(1)
        warnings = re.findall("function 'charge' runs without (.*), because", caplog.text)
        lost = given - kept
        assert [set(text.split(", ")) for text in warnings] == ([lost] if lost else [])

    check()
