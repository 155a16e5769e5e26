#!/usr/bin/env bash
# Install PALM in .venv and run a selection of its tests:
#
#   --short  a sample of every package, and most models with few examples (the default without arguments)
#   --rest   the tests that --short leaves out, and every model with all its examples
#   --all    both in one run: all tests that are not marked `long`
#
# Further arguments are passed to pytest. Without a selection they are its only ones, as in `tools/test.sh tests/core`.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# -gt 0 ] || set -- --short
selection=
case $1 in
  --short | --rest | --all) selection=$1 && shift ;;
esac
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
# Five workers suit two cores, since many tests wait for processes, leases and timeouts. The two plugins would slow down
# every test, and none here needs them.
shared=(--quiet --numprocesses=5 -p no:anyio -p no:django)
case $selection in
  --short) set -- "${shared[@]}" -m "short and not long" --few-examples "$@" ;;
  --rest) set -- "${shared[@]}" -m "not long and (model or not short)" "$@" ;;
  --all) set -- "${shared[@]}" -m "not long" "$@" ;;
esac
if [[ $selection = --rest || $selection = --all ]]; then
  # mypy is the longest single step in a new checkout, so fill its cache from the start.
  .venv/bin/python -c 'from tests.support.type_check import run_mypy; run_mypy()' &
fi
exec .venv/bin/python -m pytest "$@"
