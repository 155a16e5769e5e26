#!/usr/bin/env bash
# Install PALM in .venv and run its demo. Arguments are passed to `palm demo`.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -x .venv/bin/pip ] || {
  echo "Installing PALM and its dependencies into .venv; the first run takes about a minute" >&2
  python3 -m venv .venv
}
.venv/bin/pip install --quiet --disable-pip-version-check --editable .
exec .venv/bin/python -m palm demo "$@"
