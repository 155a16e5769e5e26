"""A server with many functions still publishes their types."""

import pytest

import palm
from palm.testing import simulate


def server_with(count: int, kind: type) -> type:
    def look_up(self, code: int | str) -> str:
        return type(code).__name__

    functions = {f"look_up_customer_by_{number:04}": look_up for number in range(count)}
    return type("Api", (kind,), {**functions, "__module__": __name__})


@pytest.mark.parametrize(
    ("count", "kind"), [(130, palm.ButterflyServer), (135, palm.RegisteredServer), (1000, palm.RegisteredServer)]
)
def test_string_stays_a_string_whether_the_client_lists_or_watches(count: int, kind: type) -> None:
    function = f"look_up_customer_by_{count - 1:04}"
    with simulate(server_with(count, kind), name="api", instances=1, seed=1) as sim:
        client = sim.client()
        sim._let_servers_start()
        assert client.call(f"api.{function}", "123", returns=str) == "str"
        early = client.map(["123"], f"later.{function}", returns=str)
        sim.run(1)
        sim.serve(server_with(count, kind), name="later", instances=1)
        assert list(early) == ["str"]
