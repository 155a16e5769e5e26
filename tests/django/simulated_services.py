"""Runs under pytest-django with the settings of examples/testing/django_bank, started by test_django.py."""

import pytest
from bank.models import Account
from bank.tests import migrate
from django.core.mail import send_mail
from django.db import connection, connections

from palm import RegisteredServer
from palm.testing import Simulation


class Statements(RegisteredServer):
    def send(self, to: str) -> int:
        send_mail("Balance", str(Account.objects.get().balance), "bank@example.com", [to])
        return id(connection.pool)


def test_instances_have_their_own_pools_and_mail_reaches_the_simulated_server(monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "OPTIONS", {"pool": {"min_size": 1}})
    with Simulation() as sim:
        sim.postgres(setup=migrate)
        outbox = sim.smtp()
        sim.serve(Statements, name="statements", instances=2)
        pools = sim.client().map(["ann@example.com", "bob@example.com"], "statements.send", returns=int)
        assert len(set(pools)) == 2
    assert [message.get_content().strip() for message in outbox] == ["100", "100"]
    assert connection.settings_dict["NAME"] == "bank"
    with pytest.raises(RuntimeError, match="Database access not allowed"):
        Account.objects.count()
