"""Only a stated release below the oldest supported one makes a peer too old."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from packaging.version import Version

from palm.core.release import OLDEST_PEER, RELEASE, is_too_old, old_peer_refusal

numbers = st.integers(0, 120)


@given(st.integers(0, 2), numbers, numbers, st.sampled_from(["", ".dev0", "rc1", "+local"]))
def test_releases_are_compared_as_numbers(major, minor, patch, suffix):
    is_older = Version(f"{major}.{minor}") < Version(OLDEST_PEER)
    assert is_too_old(f"{major}.{minor}.{patch}{suffix}") == is_older


@pytest.mark.parametrize("release", ["", "unknown", "0", "9" * 5000, RELEASE], ids=lambda release: release[:12])
def test_missing_unreadable_or_own_release_is_not_too_old(release):
    assert not is_too_old(release)


@pytest.mark.parametrize(("release", "named"), [("0.15.0", "PALM 0.15.0"), ("", "older than 0.16.0")])
def test_refusal_names_both_releases_and_the_step(release, named):
    refusal = old_peer_refusal("the client", release)
    assert named in refusal and RELEASE in refusal and "upgrade it to 0.16.0 first" in refusal
