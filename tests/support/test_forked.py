"""A forked program behaves as it does in a new interpreter."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support import forked

SHOW = "import os, sys; print(__name__, sys.argv, sys.path[0], os.getcwd(), os.environ['WORD'], input())"


@pytest.mark.parametrize(
    "words",
    [
        ["-c", SHOW, "a"],
        ["program.py", "a"],
        ["-m", "program", "a"],
        ["-c", "raise SystemExit('why')"],
        ["-c", "import atexit; atexit.register(print, 'last'); exit(7)"],
        ["-c", "1 / 0"],
        ["-c", "raise KeyboardInterrupt"],
    ],
)
def test_output_and_exit_code_are_the_interpreters(words, tmp_path):
    (tmp_path / "program.py").write_text(SHOW)
    options = {"cwd": tmp_path, "env": {**os.environ, "WORD": "é"}, "input": "in", "text": True, "capture_output": True}
    results = [module.run([sys.executable, *words], **options) for module in (forked, subprocess)]
    # Newer interpreters quote the source of `-c` in a traceback.
    ours, real = ((done.returncode, done.stdout, done.stderr.splitlines()[-1:]) for done in results)
    assert ours == real


def test_program_is_killed_after_its_timeout():
    with pytest.raises(subprocess.TimeoutExpired):
        forked.run([sys.executable, "-c", "import signal; signal.pause()"], timeout=0.05)
