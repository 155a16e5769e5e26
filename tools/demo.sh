#!/usr/bin/env bash
# Install PALM in .venv and run its demo. Arguments are passed to `palm demo`.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -x .venv/bin/pip ] || bash tools/make_venv.sh
.venv/bin/pip install --quiet --disable-pip-version-check --editable .
exec .venv/bin/python -m palm demo "$@"
