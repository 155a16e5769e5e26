"""Builds a container image from local files by piping a tar stream into `docker import`, so nothing is pulled.

Images are tagged with a hash of their content, so each one is built only once.
"""

from __future__ import annotations

import hashlib
import io
import subprocess
import tarfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

LABEL = "palm.cluster.test-image"


def content_hash(parts: Iterable[bytes]) -> str:
    """Return a 16-digit hex hash of `parts` that depends on their order and boundaries."""
    digest = hashlib.blake2b(digest_size=8)
    for part in parts:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.hexdigest()


def exists(tag: str) -> bool:
    found = subprocess.run(["docker", "image", "inspect", tag], capture_output=True, check=False)
    return found.returncode == 0


def make(tag: str, files: Mapping[str, Path | bytes], changes: Sequence[str]) -> None:
    """Import `files` as the image `tag`, and remove unused older images with the same name.

    `files` maps each path in the image to a local file or to its content. `changes` are Dockerfile lines (ENV,
    ENTRYPOINT, CMD, WORKDIR).
    """
    repository = tag.partition(":")[0]
    command = ["docker", "import"]
    for change in [f"LABEL {LABEL}={repository}", *changes]:
        command += ["--change", change]
    importing = subprocess.Popen([*command, "-", tag], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    assert importing.stdin is not None, "stdin is not a pipe"
    with importing.stdin as stream, tarfile.open(fileobj=stream, mode="w|", bufsize=1 << 16) as tar:
        _add_all(tar, files)
    if importing.wait() != 0:
        raise SystemExit(f"docker import {tag} failed with exit code {importing.returncode}")
    _forget_older(repository, tag)


def _add_all(tar: tarfile.TarFile, files: Mapping[str, Path | bytes]) -> None:
    temporary = tarfile.TarInfo("tmp")
    temporary.type, temporary.mode = tarfile.DIRTYPE, 0o1777
    tar.addfile(temporary)
    for inside, source in sorted(files.items(), key=lambda item: item[0]):
        info = tarfile.TarInfo(inside.lstrip("/"))
        if isinstance(source, bytes):
            info.size, info.mode = len(source), 0o644
            tar.addfile(info, io.BytesIO(source))
        else:
            # Follow symbolic links, since their targets may be missing or elsewhere in the image. A time with a
            # fraction would need a second header.
            status = source.stat()
            info.size, info.mode, info.mtime = status.st_size, status.st_mode, int(status.st_mtime)
            with source.open("rb") as data:
                tar.addfile(info, data)


def _forget_older(repository: str, keep: str) -> None:
    listed = subprocess.run(
        ["docker", "images", "--format", "{{.Repository}}:{{.Tag}}", repository],
        capture_output=True,
        text=True,
        check=True,
    )
    for tag in listed.stdout.split():
        if tag != keep:
            subprocess.run(["docker", "rmi", tag], capture_output=True, check=False)
