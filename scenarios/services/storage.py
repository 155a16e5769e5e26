"""A fake storage service, which can reject a fencing token that is older than one it has seen, and its checks."""

import os

offered = []
stored = []


def app(environ, start_response):
    token = int(environ["QUERY_STRING"])
    offered.append(token)
    if os.environ["FENCING"] == "on" and token < max(offered):
        start_response("409 Conflict", [])
    else:
        stored.append(token)
        start_response("200 OK", [])
    return [b""]


def no_stale_write_was_stored(history):
    assert stored == sorted(stored), f"a former holder wrote after its successor: tokens {stored}"


def stale_holder_tried_to_write(history):
    assert offered != sorted(offered), f"the two holders never overlapped: tokens {offered}"
