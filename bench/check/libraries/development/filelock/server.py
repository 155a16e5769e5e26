import json
from pathlib import Path

from filelock import FileLock

import palm


class Votes(palm.RegisteredServer):
    def __init__(self):
        self.lock = FileLock("votes.lock")

    @palm.rpc(concurrency=4)
    def vote(self, option: str) -> int:
        path, draft = Path("votes.json"), Path("votes.draft")
        with self.lock:
            votes = json.loads(path.read_text()) if path.exists() else {}
            votes[option] = votes.get(option, 0) + 1
            draft.write_text(json.dumps(votes, sort_keys=True))
            draft.replace(path)
        return votes[option]
