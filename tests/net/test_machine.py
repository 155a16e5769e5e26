"""The number of cores respects the CPU limit of a container."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from palm.net.system import machine


@pytest.mark.parametrize(
    ("groups", "files", "limits"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, [2]),
        ("0::/", {"cpu.max": "max 100000"}, []),
        ("0::/pod/app", {"pod/cpu.max": "20000 100000", "pod/app/cpu.max": "400000 100000"}, [4, 1]),
        ("3:cpu,cpuacct:/docker/1\n0::/", {"cpu/cpu.cfs_quota_us": "300000", "cpu/cpu.cfs_period_us": "100000"}, [3]),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, []),
    ],
)
def test_limits_of_both_versions_of_cgroups(groups: str, files: dict, limits: list[int], tmp_path: Path) -> None:
    for name, text in {"../../../proc/self/cgroup": groups, **files}.items():
        path = (tmp_path / "sys/fs/cgroup" / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert machine.cpu_limits(tmp_path) == limits


@pytest.mark.parametrize(
    ("given", "own", "child"), [({}, "4", {"OMP_NUM_THREADS": "2"}), ({"OMP_NUM_THREADS": "9"}, "9", {})]
)
def test_process_and_its_children_share_the_limit_unless_the_user_has_set_one(given, own, child, monkeypatch) -> None:
    monkeypatch.setattr(os, "environ", dict(given))
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64), raising=False)
    monkeypatch.setattr(machine, "cpu_limits", lambda: [4])
    monkeypatch.setattr(machine, "_own_limit", None)
    machine.limit_own_threads()
    assert (os.environ["OMP_NUM_THREADS"], machine.thread_limit_env(2)) == (own, child)
