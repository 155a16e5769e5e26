"""A resumable batch that loads CSV files into a table. Kill it at any time and run it again: no row is lost or doubled.

python examples/batch/nightly.py ['GLOB']    # after starting the servers in sales.py
palm jobs show nightly --journal shop.db
"""

from __future__ import annotations

import sys
from pathlib import Path

from palm import Client, Files, Ledger, Table

SAMPLES = str(Path(__file__).with_name("in"))


def main(client: Client, files: str = SAMPLES) -> Ledger:
    # The samples have bad rows. By default, `run` raises at the end if any row has failed.
    run = client.run("nightly", Files(files), ["parse.row", "enrich.euros"], into=Table("sales"), max_failures=None)
    for outcome in run.failures():
        print(f"failed: {outcome.payload.decode()}: {outcome.error}")
    return run.ledger


if __name__ == "__main__":
    with Client(journal="sqlite:///shop.db") as client:
        print(main(client, *sys.argv[1:2]))
