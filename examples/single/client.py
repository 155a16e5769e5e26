"""Runs a job, a call and a fire-and-forget job. Start shout.py, then run `python client.py [COUNT]`."""

import sys

from palm import Client


def main(client, count=100_000):
    job = client.job((b"message %d" % number for number in range(count)), ["shout.loud"])
    results = list(client.submit(job))  # in completion order, unless the job has ordered=True
    print(job.ledger)
    print(client.call("shout.loud", b"just one").decode())
    client.job((b"nobody asks %d" % number for number in range(count)), ["shout.loud"])
    client.submit()  # no need to iterate: every message runs before the program exits
    return results


if __name__ == "__main__":
    with Client() as client:
        main(client, *map(int, sys.argv[1:2]))
