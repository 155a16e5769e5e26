"""An ordinary test without faults. `pytest --palm-check-all` repeats it with crashes."""

import pytest
from inventory.checkout import Payments

RECEIPT = {"id": "order-7", "item": "rope", "count": 2}


@pytest.fixture
def charges(sim, monkeypatch):
    """Start a fake bank, and return the idempotency keys for which it has charged."""
    keys = set()

    def bank(environ, start_response):
        keys.add(environ["HTTP_IDEMPOTENCY_KEY"])
        start_response("201 Created", [])
        return []

    monkeypatch.setenv("BANK_URL", "https://bank.example")
    monkeypatch.setenv("REDIS_URL", "redis://cache")
    monkeypatch.setenv("SMTP_HOST", "mail.example")
    sim.http("https://bank.example", bank)
    return keys


def test_order_is_charged(sim, charges):
    sim.serve(Payments)
    sim.client().call("payments.charge", RECEIPT)
    assert len(charges) == 1
