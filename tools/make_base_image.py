"""Build a base image for the Dockerfile, for machines that cannot pull python:slim, and print its tag.

The image contains this machine's Python with pip, and a shell. It also contains PALM's installed dependencies and its
build backend, so that pip needs no package index and saves a minute of installation.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path

import imported_image
from packaging.requirements import Requirement

DISTRIBUTION = "palm-cluster"
EXTRAS = ("gateway", "postgres", "parquet", "s3")
"""The extras that the Dockerfile installs."""
HOME = "/usr/local"
# The dynamic linker searches here by default, so neither a cache nor LD_LIBRARY_PATH is needed.
LIBRARIES = "/usr/lib"
# A server does not need these, and they are half of the size.
SKIPPED = {
    "__pycache__",
    "ensurepip",
    "idlelib",
    "lib2to3",
    "pydoc_data",
    "site-packages",
    "dist-packages",
    "test",
    "tests",
    "tkinter",
    "turtledemo",
}

PROGRAMS = ("sh", "install")
FOR_WHEELS = ("libdl.so.2", "libgcc_s.so.1", "libm.so.6", "libpthread.so.0", "librt.so.1", "libstdc++.so.6")
"""The system libraries that manylinux wheels may rely on (PEP 600)."""
CHANGES = [f"ENV PATH={HOME}/bin:/bin", f"ENV PYTHONHOME={HOME}", "ENV PIP_NO_INDEX=1"]
CHANGES += ["ENV PIP_NO_BUILD_ISOLATION=0"]  # despite appearances, 0 turns the isolation off
IS_DEBIAN_PYTHON = "deb_system" in sysconfig.get_scheme_names()
"""Whether this is Debian's Python, which has its own package layout and by default leaves installation to apt."""
if IS_DEBIAN_PYTHON:
    CHANGES += ["ENV DEB_PYTHON_INSTALL_LAYOUT=deb", "ENV PIP_BREAK_SYSTEM_PACKAGES=1"]


def interpreter() -> Path:
    """Return the real Python executable behind this virtual environment."""
    return Path(getattr(sys, "_base_executable", sys.executable)).resolve()


def standard_library() -> Iterator[tuple[str, Path]]:
    stdlib = Path(sysconfig.get_path("stdlib")).resolve()
    for at, folders, names in os.walk(stdlib):
        folders[:] = sorted(name for name in folders if name not in SKIPPED and not name.startswith("config-"))
        inside = Path(HOME, "lib", Path(at).relative_to(stdlib.parent))
        yield from ((f"{inside}/{name}", Path(at, name)) for name in sorted(names) if not name.endswith(".a"))


@cache
def required_distributions() -> dict[str, metadata.Distribution]:
    """Return PALM's installed dependencies, including transitive ones, its build backend and pip."""
    found: dict[str, metadata.Distribution] = {}
    waiting = [(DISTRIBUTION, {*EXTRAS}), ("hatchling", set[str]()), ("pip", set[str]())]
    while waiting:
        name, extras = waiting.pop()
        distribution = metadata.distribution(name)
        if distribution.name in found:
            continue
        found[distribution.name] = distribution
        for line in distribution.requires or ():
            requirement = Requirement(line)
            if requirement.marker is None or any(requirement.marker.evaluate({"extra": one}) for one in {"", *extras}):
                waiting.append((requirement.name, requirement.extras))
    del found[DISTRIBUTION]  # the Dockerfile installs PALM itself
    return found


def packages(site: str) -> Iterator[tuple[str, Path]]:
    for distribution in required_distributions().values():
        for file in distribution.files or ():
            if file.parts[0] != ".." and not SKIPPED & set(file.parts) and file.suffix not in (".pth", ".pyi"):
                yield f"{site}/{file}", Path(str(file.locate()))


def with_bytecode(files: Iterable[tuple[str, Path]]) -> Iterator[tuple[str, Path]]:
    """Add the compiled bytecode. The container's user cannot write it, so every process would otherwise recompile."""
    for inside, path in files:
        yield inside, path
        if path.suffix == ".py" and (compiled := Path(cache_from_source(str(path)))).exists():
            yield cache_from_source(inside), compiled


def shared_libraries(binaries: list[Path], inside: set[Path]) -> dict[str, Path]:
    """Return the other libraries that `binaries` need: the loader at its usual path, and the rest in one directory."""
    listed = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout
    needed: dict[str, Path] = {}
    for name, target in re.findall(r"^\s+(\S+) (?:=> (/\S+) )?\(0x", listed, re.MULTILINE):
        if name.startswith("/"):
            needed[name] = Path(name)
        elif target and Path(target).resolve() not in inside:
            needed[f"{LIBRARIES}/{name}"] = Path(target)
    return needed


def main() -> None:
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    site = f"{HOME}/lib/" + ("python3/dist-packages" if IS_DEBIAN_PYTHON else f"python{version}/site-packages")
    files: dict[str, Path | bytes] = {f"{HOME}/bin/python": interpreter()}
    files.update(with_bytecode([*standard_library(), *packages(site)]))
    programs = [Path(found).resolve() for name in PROGRAMS if (found := shutil.which(name))]
    files.update({f"/bin/{name}": path for name, path in zip(PROGRAMS, programs, strict=True)})
    inside = {path.resolve() for path in files.values() if isinstance(path, Path) and ".so" in path.name}
    binaries = [*sorted(inside), interpreter(), *programs]
    libraries = shared_libraries(binaries, inside)
    system = next(path for name, path in libraries.items() if name.endswith("/libc.so.6")).parent
    files |= libraries | {f"{LIBRARIES}/{name}": system / name for name in FOR_WHEELS}
    files["/etc/nsswitch.conf"] = b"hosts: files dns\n"
    files["/etc/passwd"] = b"root:x:0:0:root:/:/bin/sh\n"
    parts = [str(path).encode() for path in files.values()]
    versions = [f"{name} {distribution.version}".encode() for name, distribution in required_distributions().items()]
    script = [Path(__file__).read_bytes(), sys.version.encode()]
    tag = f"palm-test/base:{imported_image.content_hash([*script, *versions, *parts])}"
    if not imported_image.exists(tag):
        imported_image.make(tag, files, CHANGES)
    print(tag)


if __name__ == "__main__":
    main()
