"""A server keeps its types, and stays visible to older releases for as long as its function names allow."""

import pytest

import palm
from palm.core.message import Instance, Peer
from palm.payloads.declared import DeclaredTypes, StringForm
from palm.testing import simulate
from palm.wire.record import OLD_RECORD_BYTES, encode_instance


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
        sim.let_servers_start()
        assert client.call(f"api.{function}", "123", returns=str) == "str"
        early = client.map(["123"], f"later.{function}", returns=str)
        sim.run(1)
        sim.serve(server_with(count, kind), name="later", instances=1)
        assert list(early) == ["str"]


def test_record_that_can_fit_the_old_limit_does() -> None:
    functions = tuple(f"look_up_customer_by_{number:04}" for number in range(140))
    instance = Instance(server="api", peer=Peer("a" * 32), address="tcp://10.0.0.1:1", functions=functions)
    declared = dict.fromkeys(instance.functions, DeclaredTypes(StringForm.UNION))
    assert len(encode_instance(instance)) == len(encode_instance(instance, declared)) <= OLD_RECORD_BYTES
