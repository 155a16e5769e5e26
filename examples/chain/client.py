"""A two-stage pipeline: `python client.py [FILE]` counts the words of a text, line by line.

Start the two servers in ../text first. The first sends its results directly to the second, not through the client.
"""

import sys
from collections import Counter
from pathlib import Path

from palm import Client

TEXT = Path(__file__).parent.parent / "text" / "harbour.txt"


def main(client, path=TEXT):
    totals = Counter()
    with open(path, "rb") as lines:  # read lazily, as the job needs more lines
        for result in client.map(lines, ["clean.line", "count.words"]):
            for word in result.split():
                text, _, count = word.decode().partition("=")
                totals[text] += int(count)
    for text, count in totals.most_common(10):
        print(f"{count:6} {text}")
    return totals


if __name__ == "__main__":
    with Client() as client:
        main(client, *sys.argv[1:2])
