"""The fields of a split's request on which the clients and workers of an upgrade depend."""

from __future__ import annotations

import msgspec
import pytest

from palm import BadRequest
from palm.core.release import old_peer_refusal
from palm.direct.client import sender
from palm.named_jobs.progress import Inputs
from tests.connectors.direct_servers import Shop
from tests.direct.test_direct_jobs import write_orders
from tests.direct.test_shipped_jobs import bill, billed_ids

both_kinds = pytest.mark.parametrize("direct", [True, "shipped"])


def rewrite_requests(patch, rewrite) -> None:
    """Pass each request to `rewrite` as a dict, and send the value that it returns."""

    def rewritten(sequences, ids, payloads):
        return Inputs(sequences, ids, [msgspec.msgpack.encode(rewrite(msgspec.msgpack.decode(payloads[0])))])

    patch.setattr(sender, "Inputs", rewritten)


@both_kinds
@pytest.mark.parametrize("in_list", [False, True])
@pytest.mark.parametrize("field", ["accepts_tables", "accepts_provisional", "known_directories"])
def test_client_that_omits_a_required_field_is_refused_as_old(sim, monkeypatch, direct, in_list, field):
    def without_field(request):
        del (request if field in request else request["targets"][0])[field]
        return [request] if in_list else request

    write_orders(sim.folder / "in.csv", 3)
    rewrite_requests(monkeypatch, without_field)
    sim.serve(Shop, allow_files=[sim.folder])
    with pytest.raises(BadRequest) as raised:
        bill(sim, direct=direct)
    assert old_peer_refusal("the client") in str(raised.value)
    assert sim.count("handling") == 0


@both_kinds
def test_worker_runs_a_request_in_a_list(sim, monkeypatch, direct):
    write_orders(sim.folder / "in.csv", 3)
    rewrite_requests(monkeypatch, lambda request: [request | {"allows_new_chunks": False}])
    sim.serve(Shop, allow_files=[sim.folder])
    bill(sim, direct=direct)
    assert billed_ids(sim) == [0, 1, 2]


def test_request_has_the_form_that_workers_of_the_previous_release_read(sim, monkeypatch):
    requests = []
    write_orders(sim.folder / "in.csv", 3)
    rewrite_requests(monkeypatch, lambda request: requests.append(request) or request)
    sim.serve(Shop, allow_files=[sim.folder])
    bill(sim, direct=True)
    [target] = requests[0]["targets"]
    assert target["accepts_tables"] is target["accepts_provisional"] is requests[0]["allows_new_chunks"] is True
    assert "shipping" not in requests[0] and "select" not in requests[0]["options"]
