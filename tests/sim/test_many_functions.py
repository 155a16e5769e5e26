"""A server's registry record lists its functions, and clients ignore a record over the size limit."""

import pytest

from palm import ButterflyServer, NoSuchServer, RegisteredServer
from palm.testing import simulate


def server_with(count, kind=RegisteredServer):
    def type_of(self, value: int | str) -> str:
        return type(value).__name__

    return type("Many", (kind,), {f"process_customer_order_{number:03}": type_of for number in range(count)})


def warnings_of(sim):
    return [line.text for line in sim.cluster.instances["many"][0].serving.ring.query(text="registry record")]


@pytest.mark.parametrize("kind", [RegisteredServer, ButterflyServer])
def test_server_with_a_hundred_functions_is_found_with_its_types(kind):
    with simulate(server_with(100, kind), name="many", instances=2) as sim:
        assert sim.client().call("many.process_customer_order_099", "123", returns=str) == "str"
        assert warnings_of(sim) == []


def test_server_near_the_limit_warns_and_serves():
    with simulate(server_with(115), name="many") as sim:
        assert sim.client().call("many.process_customer_order_000", 123, returns=str) == "int"
        [warning] = warnings_of(sim)
        assert "115 functions of many" in warning


def test_server_over_the_limit_does_not_start():
    with pytest.raises(NoSuchServer, match="failed to start: .*150 functions of many .* the limit is 4096: split"):
        with simulate(server_with(150), name="many") as sim:
            sim.client().call("many.process_customer_order_000", 123)
