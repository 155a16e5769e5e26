"""Sources with rows that 0.16.0 sent with other values. This file works with that release too.

As a program, it reads each source in the given folder, and writes the positions to standard output.
"""

from __future__ import annotations

import json
import sys
from decimal import Decimal
from enum import Enum
from pathlib import Path

from palm import Files


class Colour(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls.RED if value == "RED" else None


def sources(folder: Path) -> list[Files]:
    return [
        Files(folder / "in.csv", types={"colour": Colour, "count": int}),
        Files(folder / "in.paths.csv", types={"path": Path, "count": int}),
        Files(folder / "in.prices.csv", types={"colour": Colour, "price": Decimal}),
        Files(folder / "in.parquet"),
        Files(folder / "in.joined.csv", types={"price": float}),
    ]


def last_position(source: Files, position=None):
    while batch := source.read(position):
        position = batch.position
    source.close()
    return position


if __name__ == "__main__":
    json.dump(list(map(last_position, sources(Path(sys.argv[1])))), sys.stdout)
