"""Writes the output files of subcommands. An output file is replaced atomically where possible, and never overwrites an
input file.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import contextmanager, suppress
from io import RawIOBase, StringIO
from pathlib import Path
from typing import BinaryIO, Iterable, Iterator

from palm.errors import BadRequest, PalmError


def check_not_an_input(target: str, sources: Iterable[str]) -> None:
    """Raise BadRequest if `target` is the same file as one of `sources`, even under another name."""
    for source in sources:
        if os.path.isfile(target) and os.path.exists(source) and os.path.samefile(target, source):
            raise BadRequest(f"{target} is also an input file and would be overwritten: choose another output file")


_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def atomic_text_file(path: str, sources: Iterable[str] = ()) -> Iterator[StringIO]:
    """Yield a text buffer whose content replaces the file at `path` if the block succeeds. On error the file is
    unchanged.

    Raises BadRequest if the file is one of `sources`, and OSError (with the file name) if it cannot be written. The
    checks for these two errors run before the `with` block does, but writing the file after the block can still fail.
    """
    check_not_an_input(path, sources)
    existed = os.path.exists(path)
    with open(path, "ab"):
        pass
    text = StringIO()
    try:
        yield text
        _replace(path, text.getvalue().encode())
    except BaseException:  # re-raised; an interrupt must not leave an empty file behind either
        if not existed:
            with suppress(OSError):
                os.unlink(path)
        raise


def _replace(path: str, data: bytes) -> None:
    """Replace the file atomically by renaming a temporary file. If a temporary file cannot be created, overwrite the
    file in place.
    """
    real_path, mode = Path(os.path.realpath(path)), os.stat(path).st_mode
    if stat.S_ISREG(mode) and not path.startswith(("/dev/", "/proc/")):
        temporary = real_path.with_name(f".palm-{os.getpid()}.part")
        try:
            temporary.write_bytes(data)
            temporary.chmod(stat.S_IMODE(mode))
            os.replace(temporary, real_path)
            return
        except OSError as error:
            with suppress(OSError):
                temporary.unlink()
            if error.errno in _DISK_FULL_ERRNOS:
                raise OSError(error.errno, error.strerror, path) from error
    try:
        Path(path).write_bytes(data)
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from error


class ResultWriter:
    """Writes results, one per line. An existing file is truncated only when the first result arrives."""

    def __init__(self, name: str) -> None:
        """Open the file, or stdout for `-`. Raises OSError if it cannot be written."""
        self._file = _open(name)
        self._name = "standard output" if name == "-" else name
        self._needs_truncation = name != "-" and stat.S_ISREG(os.fstat(self._file.fileno()).st_mode)

    def check_not_an_input(self, source: RawIOBase) -> None:
        """Raise BadRequest if the output is the same file as `source`, even under another name."""
        output_stat, input_stat = os.fstat(self._file.fileno()), os.fstat(source.fileno())
        if stat.S_ISREG(output_stat.st_mode) and os.path.samestat(output_stat, input_stat):
            raise BadRequest(f"{self._name} is also an input file and would be overwritten: choose another output file")

    def write(self, line: bytes) -> None:
        self._truncate_once()
        try:
            self._file.write(line)
        except OSError as error:
            raise self._write_error(error) from error

    def flush(self) -> None:
        self._truncate_once()
        try:
            self._file.flush()
        except OSError as error:
            raise self._write_error(error) from error

    def close(self) -> None:
        """Close the file. Errors are ignored, because `write` or `flush` has already reported them."""
        with suppress(OSError):
            self._file.close()

    def _truncate_once(self) -> None:
        if self._needs_truncation:
            self._file.truncate(0)
            self._needs_truncation = False

    def _write_error(self, error: OSError) -> Exception:
        if isinstance(error, BrokenPipeError):
            return error
        return PalmError(f"{self._name}: {error.strerror}: the remaining results are lost")


def _open(name: str) -> BinaryIO:
    """Open the output file, or stdout if `name` is `-`. Stdout is buffered only if it is redirected to a regular file,
    so that a pipe receives each line immediately.
    """
    if name != "-":
        return open(name, "ab")
    buffering = -1 if stat.S_ISREG(os.fstat(1).st_mode) else 0
    return open(1, "wb", buffering=buffering, closefd=False)
