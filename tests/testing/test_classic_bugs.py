"""`explore` finds classic bugs from the load and the assertion alone, explains them, and passes their fixes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import pytest

from palm.testing import Simulation, explore
from tests.testing import bugs

USERS = ["ann", "bob", "cy"]


def deposits_add_up(sim: Simulation, server: Any) -> None:
    sim.serve(server, name="bank", instances=2)
    client = sim.client()
    list(client.map([1, 2, 4], "bank.deposit"))
    assert client.call("bank.balance", "", returns=int) == 7


def one_guest_gets_the_seat(sim: Simulation, server: Any) -> None:
    sim.serve(partial(server, sim.folder / "seats.db"), name="seats")
    assert sum(sim.client().map(USERS, "seats.book", returns=bool)) == 1


def changes_show_within_two_seconds(sim: Simulation, server: Any) -> None:
    sim.serve(server, name="settings", instances=2)
    client = sim.client()
    for colour in ("red", "blue"):
        client.call("settings.change", colour)
        sim.run(2)
        assert set(client.map(["colour"] * 4, "settings.read", returns=str)) == {colour}


def the_last_event_counts(sim: Simulation, server: Any) -> None:
    sim.serve(server, name="tracking")
    client = sim.client()
    list(client.map(enumerate(["packed", "shipped", "delivered"]), "tracking.update"))
    assert client.call("tracking.status", "") == b"delivered"


def couriers_come_for_shipped_parcels_only(sim: Simulation, server: Any) -> None:
    booked = set()

    def courier(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        booked.add(environ["PATH_INFO"].strip("/"))
        start_response("200 OK", [])
        return []

    sim.http("http://courier", courier)
    sim.serve(server, name="shipping", instances=2)
    shipped = sim.client().map(USERS, "shipping.ship", returns=bool, ordered=True)
    assert {user for user, is_shipped in zip(USERS, shipped, strict=True) if is_shipped} == booked


def the_reduction_is_the_serial_fold(sim: Simulation, server: Any) -> None:
    sim.serve(server, name="spread", instances=2)
    values = [100, 1, 2, 4]
    assert list(sim.client().map(values, "spread.combine", returns=int)) == [reduce(server().combine, values)]


def profiles_survive_a_deploy(sim: Simulation, server: Any) -> None:
    sim.serve(bugs.OldProfiles, name="profiles", instances=2)
    client = sim.client()
    sim.upgrade("profiles", server)
    list(client.map(USERS, "profiles.save"))
    assert sorted(client.map(USERS, "profiles.name", returns=str)) == USERS


Scenario = Callable[[Simulation, Any], None]

KINDS: dict[str, tuple[Scenario, str]] = {
    "Balance": (deposits_add_up, r"ran twice.*bugs\.py:\d+ \(`self\.store\.put|In between, `\d` on `bank"),
    "Seats": (one_guest_gets_the_seat, r"read at bugs\.py:\d+ .* In between, `\w+` on `seats\[0\]` did `INSERT"),
    "Settings": (changes_show_within_two_seconds, r"last answered `colour` with `(red|blue)` on `settings\[\d\]`, but"),
    "Tracking": (the_last_event_counts, r"was sent before `.*`, but took effect after it"),
    "Shipping": (couriers_come_for_shipped_parcels_only, r"reply was lost.\n`\w+` returned `false`. Without faults"),
    "Spread": (the_reduction_is_the_serial_fold, r"is the partial result of"),
    "Profiles": (profiles_survive_a_deploy, r"Version `OldProfiles` on .* which version `Profiles` on"),
}


def explored(scenario: Scenario, server: type, **options: Any) -> None:
    explore(**options)(lambda sim: scenario(sim, server))()


@pytest.mark.parametrize("kind", KINDS)
def test_the_bug_is_found_and_explained(kind: str) -> None:
    scenario, explanation = KINDS[kind]
    with pytest.raises(Exception, match=explanation):
        explored(scenario, getattr(bugs, kind), budget_s=60)


def test_writes_to_different_rows_are_not_called_a_race() -> None:
    def each_guest_is_booked_once(sim: Simulation) -> None:
        sim.serve(partial(bugs.Guests, sim.folder / "seats.db"), name="guests")
        list(sim.client().map(USERS, "guests.book"))
        raise AssertionError("to get the explanation")

    with pytest.raises(AssertionError) as caught:
        explore(each_guest_is_booked_once)()
    assert "INSERT" in caught.value.__notes__[0] and "In between" not in caught.value.__notes__[0]


@pytest.mark.sample("Balance-0.3", "Shipping-0.3")
@pytest.mark.parametrize("budget_s", [0.3, pytest.param(10, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", KINDS)
def test_the_fix_passes(kind: str, budget_s: float, capsys: pytest.CaptureFixture[str]) -> None:
    explored(KINDS[kind][0], getattr(bugs, f"Fixed{kind}"), budget_s=budget_s)
    assert "covered 0 of" not in capsys.readouterr().out
