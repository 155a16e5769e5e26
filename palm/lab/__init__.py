"""Tools built on many simulated runs: seed sweeps, the determinism guard, planning, calibration, shrinking, scoring."""
