import fcntl
import json
import os
from pathlib import Path

import palm


def read_schedules():
    try:
        return json.loads(Path("schedules.json").read_text())
    except (OSError, ValueError):
        return {}


class Scheduler(palm.RegisteredServer):
    @palm.rpc
    def add(self, name: str, minutes: int) -> None:
        with open("schedules.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            schedules = read_schedules() | {name: minutes}
            Path("schedules.tmp").write_text(json.dumps(schedules, sort_keys=True))
            os.replace("schedules.tmp", "schedules.json")
