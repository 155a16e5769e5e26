"""Counts the words in the standard library's source files on a cluster, and checks the result locally.

python examples/reduce/count.py [FILES]    # after starting the two servers in words.py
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


def main(client: Client, max_files: int = 1000) -> tuple[Counter[bytes], Counter[bytes]]:
    """Return the cluster's word counts, and the same counts computed locally."""
    files = sources(max_files)
    counted: Counter[bytes] = Counter()
    for result in client.map(files, ["words.of", "count.add"]):
        word, _, count = result.partition(b" ")
        counted[word] += int(count)
    return counted, Counter(word for file in files for word in WORD.findall(file))


if __name__ == "__main__":
    with Client() as client:
        counted, serial = main(client, *map(int, sys.argv[1:2]))
    for word, count in counted.most_common(10):
        print(f"{count:8}  {word.decode()}")
    print(f"{len(counted)} words, {'matching' if counted == serial else 'NOT matching'} a local count")
