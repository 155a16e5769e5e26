import itertools
import os
import re
import tempfile
from pathlib import Path

import palm

UPLOADS = Path("uploads")
STAGING = Path("staging")
MAX_BYTES = 1_000_000


def clean(name: str) -> str:
    cleaned = re.sub(r"[^A-Za-z0-9._-]", "_", name).lstrip(".")
    if not cleaned:
        raise ValueError(f"invalid name: {name!r}")
    return cleaned


class Attachments(palm.RegisteredServer):
    @palm.rpc
    def upload(self, filename: str, text: str, folder: str = "general") -> str:
        """Save a text file and return its name, which gets a number if a different file already has that name."""
        data = text.encode()
        if not 0 < len(data) <= MAX_BYTES:
            raise ValueError(f"a file must have 1 to {MAX_BYTES} bytes")
        name = Path(clean(filename))
        directory = UPLOADS / clean(folder)
        directory.mkdir(parents=True, exist_ok=True)
        STAGING.mkdir(exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=STAGING, delete=False) as staged:
            staged.write(data)
        try:
            for number in itertools.count():
                target = directory / (f"{name.stem}_{number}{name.suffix}" if number else name)
                if not target.exists():
                    os.replace(staged.name, target)
                    return target.name
                if target.read_bytes() == data:
                    return target.name
        finally:
            Path(staged.name).unlink(missing_ok=True)

    @palm.rpc
    def download(self, filename: str, folder: str = "general") -> str:
        try:
            return (UPLOADS / clean(folder) / clean(filename)).read_bytes().decode()
        except FileNotFoundError:
            raise LookupError(f"no file {filename} in {folder}") from None

    @palm.rpc
    def files(self, folder: str = "general") -> list[str]:
        directory = UPLOADS / clean(folder)
        return sorted(path.name for path in directory.iterdir()) if directory.exists() else []
