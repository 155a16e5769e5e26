"""Sends numbers through two branches that join again: `python join.py [COUNT]`.

Start ../source/parity.py, ../source/work.py and pairs.py first.
"""

import sys

from palm import Client

ROUTE = ["numbers.copy", [["work.half"], ["work.triple"]], "pairs.show"]


def main(client, count=20):
    job = client.job([b"%d" % number for number in range(1, count + 1)], ROUTE, ordered=True)
    results = list(client.submit())
    for result in results:
        print(result.decode())
    print(job.ledger)
    return results


if __name__ == "__main__":
    with Client() as client:
        main(client, *map(int, sys.argv[1:2]))
