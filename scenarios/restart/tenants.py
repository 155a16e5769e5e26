"""The server and the client program of the affinity scenario."""

import time
import uuid

from palm import RegisteredServer

KEYS = [f"tenant-{number}" for number in range(16)]


class Models(RegisteredServer):
    def __init__(self):
        self.identity = uuid.uuid4().hex

    def who(self, message) -> str:
        return self.identity


def main(client):
    owners = []
    for key in KEYS * 14:
        owners.append(client.call("models.who", b"", affinity=key, timeout=2))
        time.sleep(0.05)
    assert len(set(owners)) > 4, "no restarted instance got a key"
    for call, (old, new) in enumerate(zip(owners, owners[len(KEYS) :], strict=False)):
        has_left = old not in owners[call + len(KEYS) :]
        has_joined = new not in owners[:call]
        assert old == new or has_left or has_joined, f"{KEYS[call % len(KEYS)]} moved between two running instances"
