"""A newcomer's first mistakes get errors that name the fix."""

import socket
from contextlib import closing

import pytest

import palm
from palm.cli.main import main
from palm.errors import BadRequest, PalmError
from palm.testing import Simulation, WeakTestWarning, explore, notes
from palm.testing.real_clients import ADVICE
from tests.support.etcd import etcd


class Likes(palm.RegisteredServer):
    @palm.rpc
    def like(self) -> int:
        return 1


@pytest.fixture
def closed_address():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.mark.parametrize("method", [lambda self: 1, lambda self, *, user: 1, lambda self, user, post: 1])
def test_method_that_needs_rpc_is_told_so(method):
    with Simulation() as sim, pytest.raises(BadRequest, match=r"add @palm\.rpc"):
        sim.serve(type("Likes", (palm.RegisteredServer,), {"like": method}))


@pytest.mark.parametrize(
    "use",
    [
        lambda client: client.call("likes.like", {}),
        lambda client: list(client.submit(client.job([{}], "likes.like"))),
        lambda client: client.store("likes").get("likes"),
    ],
    ids=["call", "job", "store"],
)
def test_real_client_under_explore_is_told_to_use_the_simulated_one(closed_address, use):
    @explore
    def test(sim):
        sim.serve(Likes)
        with palm.Client(closed_address, timeout=0.1) as client:
            use(client)

    with pytest.raises(PalmError) as raised:
        test()
    assert ADVICE in raised.value.__notes__


def test_real_async_client_under_explore_is_told_too(closed_address):
    @explore
    async def test(sim):
        sim.serve(Likes)
        async with palm.AsyncClient(closed_address, timeout=0.1) as client:
            await client.call("likes.like", {})

    with pytest.raises(PalmError) as raised:
        test()
    assert ADVICE in raised.value.__notes__


def test_error_of_a_simulated_client_gets_no_such_advice():
    with pytest.raises(palm.NoSuchFunction) as raised, Simulation() as sim:
        sim.serve(Likes)
        sim.client().call("likes.dislike", {})
    assert ADVICE not in getattr(raised.value, "__notes__", ())


@pytest.mark.parametrize("code", ["import palm\n\nclass Shop(palm.RegisteredServer):\n    pass\n", "import palm\n", ""])
def test_simulate_says_that_a_server_is_not_a_scenario(tmp_path, capsys, code):
    (path := tmp_path / "shop.py").write_text(code)
    assert main(["simulate", str(path)]) == 3
    error = capsys.readouterr().err
    assert "expected a scenario" in error and "palm check" in error and "invalid YAML" not in error


def test_real_job_that_finds_a_registry_but_no_server_is_told_too():
    with etcd() as registry, palm.Client(registry.endpoints, ready_timeout=0.1) as client:
        with pytest.raises(palm.NoSuchServer) as raised, Simulation() as sim:
            sim.serve(Likes)
            list(client.submit(client.job([{}], "likes.like")))
    assert ADVICE in notes.take_notes()
    assert not hasattr(raised.value, "__notes__"), "a test that expects the error may match its whole text"


@pytest.mark.parametrize("calls_simulated_server", [False, True])
def test_failed_assertion_beside_a_real_client_is_told_if_no_function_ran(closed_address, calls_simulated_server):
    @explore
    def test(sim):
        sim.serve(Likes)
        if calls_simulated_server:
            sim.client().call("likes.like", {})
        with closing(palm.Client(closed_address)) as client:
            raise AssertionError(f"a real server has answered {client}")

    with pytest.raises(AssertionError) as raised:
        test()
    assert (ADVICE in raised.value.__notes__) != calls_simulated_server


def test_passing_test_that_reaches_no_server_is_told_of_the_simulated_client():
    with pytest.warns(WeakTestWarning, match=r"sim\.client\(\)"):
        explore(budget_s=0.1)(lambda sim: sim.serve(Likes) and None)()


def test_search_for_a_real_client_does_not_read_the_mapping_of_an_eval():
    class Row:
        def __getitem__(self, column):
            return 0

    @explore
    def test(sim):
        eval("price / count", {}, Row())

    with pytest.raises(ZeroDivisionError):
        test()
