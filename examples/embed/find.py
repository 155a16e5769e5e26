"""Finds the lines of a text that are closest in meaning to a query: `python find.py "ships that sail at night"`."""

import sys
from pathlib import Path

import numpy

from palm import Client

HARBOUR = Path(__file__).parents[1] / "text" / "harbour.txt"


def main(client, question, count=3):
    lines = [line for line in HARBOUR.read_text(encoding="utf-8").splitlines() if line.strip()]
    wanted, *vectors = client.map([question, *lines], "meaning.vector", returns=numpy.ndarray, ordered=True)
    near = [vector @ wanted / numpy.linalg.norm(vector) for vector in vectors]
    return [lines[index] for index in numpy.argsort(near)[: -count - 1 : -1]]


if __name__ == "__main__":
    with Client() as client:
        print(*main(client, " ".join(sys.argv[1:])), sep="\n")
