"""A call to a method that lacks `@palm.rpc` names the decorator, and no method that the caller has not named."""

from __future__ import annotations

import pytest

import palm
from palm.testing import simulate
from palm.wire.record import encode_instance


class Likes(palm.RegisteredServer):
    @palm.rpc
    def like(self) -> int:
        return 1

    def total(self) -> int:
        return 0

    def rebuild_index(self, first: int, last: int) -> None: ...

    def _private(self) -> None: ...


class ParallelLikes(Likes, palm.ButterflyServer):
    pass


def error_of(client: palm.Client, route: object) -> str:
    with pytest.raises(palm.NoSuchFunction) as raised:
        client.call(route, {})
    return str(raised.value)


@pytest.mark.parametrize("server", [Likes, ParallelLikes])
def test_error_names_the_decorator_only_if_it_would_help(server: type) -> None:
    with simulate(server, name="likes") as sim:
        client = sim.client()
        for route in "likes.total", ["likes.like", "likes.total"]:
            assert error_of(client, route).endswith("'total': add @palm.rpc to that method to serve it; it lists like")
        for function in "totl", "rebuild", "_private":
            text = error_of(client, f"likes.{function}")
            assert not any(word in text for word in ("@palm.rpc", "total", "rebuild_index"))
        assert b"rebuild_index" not in encode_instance(client.instances()[0])


def test_decorator_is_not_named_for_a_method_that_is_not_listed() -> None:
    with simulate(Likes, name="likes", functions=["like"]) as sim:
        assert "@palm.rpc" not in error_of(sim.client(), "likes.total")
