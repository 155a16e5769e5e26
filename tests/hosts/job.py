"""A caller that runs consecutive jobs through both stages: `python -m tests.hosts.job ETCD COUNT TIMES`.

It prints `under way` once a tenth of a job's results have arrived, and one line of JSON when the job ends.
"""

from __future__ import annotations

import json
import sys
import time
from collections import Counter

from palm import Client
from tests.hosts.stages import first, second


def run(client: Client, count: int) -> dict[str, object]:
    payloads = [b"message %d" % number for number in range(count)]
    job = client.job(iter(payloads), ["first.stamp", "second.turn"], errors="yield")
    got: Counter[bytes] = Counter()
    started_at = last = time.monotonic()
    silence_s = 0.0
    for result in client.submit():
        got[result if isinstance(result, bytes) else repr(result).encode()] += 1
        now = time.monotonic()
        if len(got) > 1:  # the first result includes the time to connect
            silence_s = max(silence_s, now - last)
        last = now
        if len(got) == count // 10:
            print("under way", flush=True)
    wanted = Counter(second(first(payload)) for payload in payloads)
    return {
        "ledger": str(job.ledger),
        "adds_up": job.ledger.adds_up,
        "missing": (wanted - got).total(),
        "more": [str(one) for one in (got - wanted)][:5],
        "silence_s": round(silence_s, 1),
        "job_s": round(time.monotonic() - started_at, 1),
    }


def main() -> None:
    etcd, count, times = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    with Client(etcd) as client:
        for _ in range(times):
            print(json.dumps(run(client, count)), flush=True)


if __name__ == "__main__":
    main()
