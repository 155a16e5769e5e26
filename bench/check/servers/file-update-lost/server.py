import json
import os
import tempfile
from pathlib import Path

import palm


def read_keys():
    path = Path("credentials.json")
    return json.loads(path.read_text()) if path.exists() else {}


def write_keys(keys):
    with tempfile.NamedTemporaryFile("w", dir=".", suffix=".tmp", delete=False) as file:
        json.dump(keys, file, sort_keys=True)
    os.replace(file.name, "credentials.json")


class Credentials(palm.RegisteredServer):
    @palm.rpc
    def log_in(self, provider: str, key: str) -> None:
        write_keys(read_keys() | {provider: key})

    @palm.rpc
    def providers(self) -> list[str]:
        return sorted(read_keys())
