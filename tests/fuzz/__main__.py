"""Coverage-guided fuzzing of PALM's parsers.

Each reader runs in its own process. An input that crashes it is printed and fails the run. Inputs that reach new code
are saved in `tests/fuzz/corpus` for the quick tests.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.fuzz.corpus import first, save, saved
from tests.fuzz.readers import READERS

MAX_BYTES = 4096


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"of {', '.join(READERS)} (default: all)")
    parser.add_argument("--seconds", type=int, default=600, help="for each reader (default: %(default)s)")
    args = parser.parse_args()
    broken = [name for name in args.names or READERS if not fuzz(name, args.seconds)]
    print(f"broken: {', '.join(broken)}" if broken else "nothing breaks")
    return bool(broken)


def fuzz(name: str, seconds: int) -> bool:
    """Fuzz one reader, and return whether it survived every input."""
    with TemporaryDirectory() as folder:
        new, known = Path(folder, "new"), Path(folder, "known")
        new.mkdir()
        known.mkdir()
        for number, one in enumerate([*saved(name), *first(name)]):
            (known / str(number)).write_bytes(one)
        options = (f"-max_total_time={seconds}", f"-max_len={MAX_BYTES}", "-timeout=10", "-print_final_stats=1")
        command = [
            sys.executable,
            "-m",
            "tests.fuzz.fuzz_reader",
            name,
            *options,
            f"-artifact_prefix={folder}/",
            new,
            known,
        ]
        has_survived = not subprocess.run(command).returncode
        save(name, [*saved(name), *(file.read_bytes() for file in new.iterdir())])
    return has_survived


if __name__ == "__main__":
    sys.exit(main())
