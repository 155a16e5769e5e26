#!/usr/bin/env bash
# Bring requirements.lock in line with pyproject.toml, keeping the locked versions if possible. Arguments are passed to
# `uv pip compile`: `--upgrade` locks the newest versions, and `--upgrade-package NAME` the newest of one package.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=$PWD/.venv/bin:$PATH
uv pip compile pyproject.toml --extra dev --universal --python-version 3.11 --quiet --no-annotate --fork-strategy fewest \
  --custom-compile-command "bash tools/lock.sh" --output-file requirements.lock "$@"
