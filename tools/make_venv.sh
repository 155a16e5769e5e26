#!/usr/bin/env bash
# Create .venv for demo.sh and test.sh. Arguments are passed to the `pip install` that installs pip, if there is one.
set -euo pipefail
echo "Installing PALM and its dependencies into .venv; the first run takes about a minute" >&2
# A Python that was compiled without optimisations, as pyenv does by default, is 25 % slower than the system's.
is_optimised='import sysconfig; exit("--enable-optimizations" not in sysconfig.get_config_var("CONFIG_ARGS"))'
is_usable='import ensurepip, sys; exit(not (3, 11) <= sys.version_info < (3, 15))'
python=python3
if ! python3 -c "$is_optimised" 2>/dev/null && /usr/bin/python3 -c "$is_usable" 2>/dev/null; then
  python=/usr/bin/python3
fi
# venv would spend seconds compiling all of pip and setuptools, so install pip with an existing one if there is any.
"$python" -m venv --without-pip .venv
python3 -m pip --python .venv install --quiet --no-compile pip "$@" 2>/dev/null || "$python" -m venv .venv
