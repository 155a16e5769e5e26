"""`palm simulate -`: runs the scenarios that a test framework requests on standard input.

A request is a line with a seed and a file name. The response is several lines, each with a keyword and its values,
separated by tabs. The last line of a response is the word `over`. Newlines and tabs within a value become spaces. The
results of messages are encoded in base64.
"""

from __future__ import annotations

import os
import sys
from base64 import b64encode
from collections.abc import Iterator

from palm.errors import PalmError
from palm.lab.report import FrameLog
from palm.lab.report.summary import summarize
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load


def serve_requests() -> int:
    """Run each requested scenario and print its response, until the input ends."""
    sys.stdout.flush()
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as out:
        os.dup2(2, 1)  # send the servers' prints to stderr, so that stdout has only responses
        for line in sys.stdin:
            for values in _respond(*line.rstrip("\n").partition("\t")):
                out.write("\t".join(" ".join(str(value).split()) for value in values) + "\n")
            out.write("over\n")
            out.flush()
    return 0


def _respond(seed: str, tab: str, file: str) -> Iterator[tuple[object, ...]]:
    if not tab or not seed.isdecimal():
        yield "refused", "a request must be a seed, a tab and a file name"
        return
    frame_log = FrameLog(max_frames=0)
    try:
        scenario = load(file)
        result = run(scenario, int(seed), frame_log=frame_log)
    except PalmError as error:
        yield "refused", error
        return
    yield "verdict", result.verdict.value
    yield "trace", result.trace_hash
    for line in summarize(scenario, result, frame_log):
        yield "told", line.text
    for job, received in result.history.received.items():
        for message in received:
            if message.result is None:
                yield "failed", job, message.sequence, message.error
            else:
                yield "result", job, message.sequence, b64encode(message.result).decode()
