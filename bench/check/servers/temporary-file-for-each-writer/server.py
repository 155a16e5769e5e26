import json
import uuid
from pathlib import Path

import palm


class Sessions(palm.RegisteredServer):
    @palm.rpc
    def save(self, session: int, step: str) -> None:
        temporary = Path(f".{session}.{uuid.uuid4().hex}.tmp")
        temporary.write_text(json.dumps({"step": step}))
        temporary.replace(f"{session}.json")

    @palm.rpc
    def load(self, session: int) -> dict:
        path = Path(f"{session}.json")
        return json.loads(path.read_text()) if path.exists() else {}
