#!/usr/bin/env bash
# Install PALM in .venv and run its tests. Arguments are passed to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -x .venv/bin/pip ] || {
  python3 -m compileall -q palm tests/support & # on the core that the installation leaves idle
  bash tools/make_venv.sh --constraint requirements.lock uv
}
# The tests start hundreds of processes, so let them share compiled bytecode.
unset PYTHONDONTWRITEBYTECODE
# NumPy would start a thread for each core, which spins for a while in every process that imports it.
export OPENBLAS_NUM_THREADS=1
# uv is three times as fast as pip but ignores pip's settings, so fall back to pip if uv finds no packages.
pip=(.venv/bin/pip install --quiet --disable-pip-version-check)
[ -x .venv/bin/uv ] || "${pip[@]}" --constraint requirements.lock uv
locked=(--requirement requirements.lock --editable '.[dev]')
.venv/bin/uv pip install --quiet --python .venv --build-constraint requirements.lock "${locked[@]}" 2>/dev/null ||
  "${pip[@]}" "${locked[@]}"
# By default, run five workers on two cores, since many tests wait for processes, leases and timeouts. Tests marked
# `long` are left to `nox -s long`. The two plugins would slow down every test, and none here needs them. Any arguments
# replace these defaults.
if [ $# -eq 0 ]; then
  set -- --numprocesses=5 -m "not long" -p no:anyio -p no:django
  # mypy is the longest single step in a new checkout, so fill its cache from the start.
  .venv/bin/python -c 'from tests.support.type_check import run_mypy; run_mypy()' &
fi
exec .venv/bin/python -m pytest "$@"
