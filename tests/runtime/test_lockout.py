"""The effect of a changed etcd password on a running process."""

from __future__ import annotations

import pytest

from palm.errors import AuthRefused
from palm.runtime.registry.registration import Registration
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import PASSWORD, USER
from palm.sim.world import World
from tests.support.kernels import run_to_end

S = 1_000_000_000


class Scene:
    def __init__(self, *, checks_renewals: bool) -> None:
        self.world, self.warned = World(7), list[str]()
        self.world.registry.enable_auth(300 * S)
        assert self.world.registry.auth is not None
        self.world.registry.auth.checks_renewals = checks_renewals
        self.host = self.world.host("server", registry=RegistrySettings(user=USER, password=PASSWORD))
        self.registration = Registration(self.host, "/palm/palm/x", b"record", warn=self.warned.append)
        run_to_end(self.world.kernel, self.registration.start())

    def run(self, seconds: int) -> None:
        self.world.kernel.run(self.world.kernel.now + seconds * S)


def test_with_a_current_etcd_a_changed_password_is_a_lockout_once_the_lease_has_expired() -> None:
    """It is reported once, with its cause, and ends if the password is changed back."""
    scene = Scene(checks_renewals=True)
    scene.world.registry.refuse_users()
    scene.run(4)
    assert not scene.registration.lockout and not scene.warned
    scene.run(6)
    assert "invalid user ID or password" in scene.registration.lockout
    assert len(scene.warned) == 1 and "invalid user ID or password" in scene.warned[0]
    scene.world.registry.restore_password()
    scene.run(40)
    assert not scene.registration.lockout and scene.registration.registrations == 2


def test_with_an_older_etcd_the_lease_outlives_a_changed_password() -> None:
    """Renewals keep using the old token, even after another request has failed to get a new one."""
    scene = Scene(checks_renewals=False)
    scene.world.registry.refuse_users()
    with pytest.raises(AuthRefused):
        run_to_end(scene.world.kernel, scene.host.registry.get("/palm/"))
    scene.run(60)
    assert not scene.registration.lockout and scene.registration.valid_until > scene.host.now()


def test_an_outage_is_not_a_lockout() -> None:
    scene = Scene(checks_renewals=True)
    scene.world.registry.down()
    scene.run(60)
    assert not scene.registration.lockout and scene.registration.valid_until < scene.host.now()
