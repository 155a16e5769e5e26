"""Counts the words in the standard library's source files on a cluster, and checks the result locally.

python examples/reduce/count.py [FILES [COPIES]]    # after starting Words in words.py
"""

from __future__ import annotations

import sys
import sysconfig
from collections import Counter
from pathlib import Path

from words import WORD  # type: ignore[import-not-found]  # in this directory

from palm import Client


def sources(max_files: int) -> list[bytes]:
    folder = Path(sysconfig.get_paths()["stdlib"])
    return [path.read_bytes() for path in sorted(folder.glob("*.py"))[:max_files]]


def main(client: Client, max_files: int = 1000, copies: int = 1) -> tuple[Counter[bytes], Counter[bytes]]:
    """Return the cluster's word counts, and the same counts computed locally."""
    files = sources(max_files) * copies
    counted = Counter(dict(client.map(files, "words.add", returns=tuple[bytes, int])))
    return counted, Counter(word for file in files for word in WORD.findall(file))


if __name__ == "__main__":
    with Client() as client:
        counted, serial = main(client, *map(int, sys.argv[1:3]))
    for word, count in counted.most_common(10):
        print(f"{count:8}  {word.decode()}")
    print(f"{len(counted)} words, {'matching' if counted == serial else 'NOT matching'} a local count")
