"""A subclass of a client keeps working, whatever it calls its own methods and attributes."""

import pytest

from palm import AsyncClient, Client, RegisteredServer
from palm.testing import Simulation

NAMES_OF_0_2_0 = {
    "aclose",
    "call",
    "close",
    "connect",
    "drain",
    "instances",
    "job",
    "map",
    "of",
    "operate",
    "running_jobs",
    "store",
    "stream",
    "submit",
    "survey",
}


class Text(RegisteredServer):
    def upper(self, line):
        return line.upper()


def connected(kind, sim):
    sim.serve(Text, name="text")
    return kind(world=sim.client()._palm_core.world)


def own_names(kind):
    """Return the names that a subclass written for 0.2.0 was free to use."""
    names = {name for name in dir(kind) if not name.startswith("_")} - NAMES_OF_0_2_0
    return names | {"_add", "_call", "_calls", "_close", "_core", "_enqueue", "_state", "_tasks", "run_steps"}


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_private_names_cannot_collide(kind):
    with Simulation() as sim:
        private = {name for name in dir(connected(kind, sim)) if name.startswith("_") and "__" not in name}
    assert {name for name in private if not name.startswith("_palm_")} == {"_core", "_repr_html_"}


def test_client_works_when_a_subclass_takes_every_newer_name():
    with Simulation() as sim:
        client = connected(Client, sim)
        for name in own_names(Client):
            setattr(client, name, 0)
        with client:
            assert client.call("text.upper", b"a") == b"A"
            assert list(client.map([b"b"], "text.upper")) == [b"B"]
            assert list(client.stream("text.upper", b"c")) == [b"C"]
            client.store("text").put("key", b"value")
            assert Client.run(client, "job", [b"d"], "text.upper").ledger.delivered == 1
            assert Client.enqueue(client, "text.upper", b"e").result() == b"E"


def test_async_client_works_when_a_subclass_takes_every_newer_name():
    async def main(client):
        async with client:
            return [await client.call("text.upper", b"a"), *[one async for one in client.map([b"b"], "text.upper")]]

    with Simulation() as sim:
        client = connected(AsyncClient, sim)
        for name in own_names(AsyncClient):
            setattr(client, name, 0)
        assert sim.complete(main(client)) == [b"A", b"B"]


def test_override_of_job_needs_only_the_options_of_its_release():
    class Old(Client):
        def job(self, payloads, route, *, ordered=False, errors="raise", returns=None, deadline=30, trace=b""):
            return super().job(payloads, route, ordered=ordered, errors=errors, returns=returns, deadline=deadline)

    with Simulation() as sim, connected(Old, sim) as client:
        assert list(client.map([b"a"], "text.upper")) == list(client.stream("text.upper", b"a")) == [b"A"]
        with pytest.raises(TypeError, match="priority"):
            client.map([b"a"], "text.upper", priority=1)


def test_override_of_job_still_receives_the_options_that_it_names():
    class New(Client):
        def job(self, payloads, route, *, ordered, errors, returns, priority, headers):
            return super().job(payloads, route, priority=priority + 1, headers=headers)

    with Simulation() as sim, connected(New, sim) as client:
        assert list(client.map([b"a"], "text.upper")) == [b"A"]
