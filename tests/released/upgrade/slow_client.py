"""Sends a job through two stages of `slow.py`, and prints the results. Usage: slow_client.py --etcd ENDPOINT"""

import sys

from palm import Client

with Client(sys.argv[2]) as client:
    for result in client.map([b"%d" % number for number in range(200)], ["one.work", "two.work"]):
        print(result.decode())
