"""Reads the log of a Delta table, with the `deltalake` package that the `delta` extra installs.

That package has its own storage clients, whose options and credentials differ from fsspec's. It therefore gets a local
copy of the log, and works for every filesystem.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Collection, Iterator, NamedTuple
from urllib.parse import unquote

from msgspec.structs import replace

from palm.connectors.files.formats.parquet import import_pyarrow
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import Location, matcher_for
from palm.connectors.files.storage.table_folders import Cells, Snapshot
from palm.errors import BadRequest

_SUPPORTED_FEATURES = {"timestampNtz", "v2Checkpoint", "vacuumProtocolCheck", "columnMapping"}
"""The reader features that leave the data files as they are. Column mapping does so only while its mode is `none`."""
_ABSOLUTE_PATH = re.compile(r"/|[a-z][a-z0-9+.-]*:/")
_VERSIONED_FILE = re.compile(r"\d{20}\..*(json|parquet)")
_COMMITS_AT_ONCE = 32


class Changes(NamedTuple):
    """The files with the rows that some commits have added, and those with older rows that they have removed."""

    added: dict[bytes, Cells]
    removed: list[bytes]


class DeltaLog:
    """The log of the table at the path `folder`. Results have only the files that `location` matches."""

    def __init__(self, location: Location, folder: str) -> None:
        self._location = location
        self._folder = folder
        self._log = f"{folder}_delta_log/"
        self._is_match = matcher_for(location.pattern)

    def load_latest(self) -> Snapshot:
        """Raises BadRequest if the rows of the table are not simply those of its current files."""
        try:
            from deltalake import DeltaTable
        except ImportError as error:
            raise BadRequest(
                f"{self._folder} is a Delta Lake table, which needs the extra 'delta': pip install deltalake ({error})"
            ) from error
        pyarrow = import_pyarrow()
        with TemporaryDirectory() as copy:
            self._copy_to(Path(copy, "_delta_log"))
            table = DeltaTable(copy)
            self._check_features(table)
            actions = pyarrow.table(table.get_add_actions(flatten=True))
            schema, metadata, version = pyarrow.schema(table.schema().to_arrow()), table.metadata(), table.version()
        cells = {name: actions[f"partition.{name}"].cast("string").to_pylist() for name in metadata.partition_columns}
        files = {
            name: {column: values[index] for column, values in cells.items()}
            for index, path in enumerate(actions["path"].to_pylist())
            if (name := self._name_of(path))
        }
        return Snapshot(str(metadata.id), version, schema.serialize().to_pybytes(), files, os.fsencode(self._folder))

    def find_changes(self, old: Snapshot, new: Snapshot) -> Changes | None:
        """Return the changes to the rows between two versions, or None if the log no longer has all of their commits.

        A compaction changes no rows, and its actions say so. `deltalake` does not return the actions of a commit.
        """
        if old.id != new.id or old.version > new.version:
            return None
        try:
            commits = for_each(self._location, self._read_commit, range(old.version + 1, new.version + 1))
        except FileNotFoundError:
            return None
        changes = Changes({}, [])
        for actions in commits:
            for name, _ in self._files_in(actions, "remove", changes_data=True):
                if changes.added.pop(name, None) is None:
                    changes.removed.append(name)
            changes.added.update(self._files_in(actions, "add", changes_data=True))
        return changes

    def rewind(self, latest: Snapshot, names: Collection[bytes]) -> Snapshot | None:
        """Return the last version that added one of these files, or None if the log no longer reaches back to it.

        Only the names of its files are reliable, because a commit that removes a file need not have its partition.
        """
        files = dict(latest.files)
        for version, actions in self._read_backwards(latest.version):
            added = dict(self._files_in(actions, "add"))
            if any(name in names for name in added):
                return replace(latest, version=version, files=files)
            for name in added:
                files.pop(name, None)
            files.update(self._files_in(actions, "remove"))
        return None

    def find_compacted(self, version: int, names: Collection[bytes]) -> set[bytes]:
        """Return the files whose rows compactions have moved into these files, as far as the log still shows that."""
        compacted, untraced = set[bytes](), set(names)
        commits = self._read_backwards(version)
        while untraced and (commit := next(commits, None)):
            _, actions = commit
            untraced.difference_update(name for name, _ in self._files_in(actions, "add", changes_data=True))
            outputs = untraced.intersection(name for name, _ in self._files_in(actions, "add"))
            # A commit does not say which of a partition's files went into which.
            folders = set(map(posixpath.dirname, outputs))
            removed = (name for name, _ in self._files_in(actions, "remove"))
            inputs = {name for name in removed if posixpath.dirname(name) in folders}
            untraced -= outputs
            untraced |= inputs
            compacted |= inputs
        return compacted

    def _read_backwards(self, last_version: int) -> Iterator[tuple[int, list[Any]]]:
        """Yield the version and the actions of each commit that the log still has."""
        names = set(self._location.names_at(self._log))
        versions = list(takewhile(lambda version: f"{version:020}.json" in names, range(last_version, -1, -1)))
        for start in range(0, len(versions), _COMMITS_AT_ONCE):
            some = versions[start : start + _COMMITS_AT_ONCE]
            yield from zip(some, for_each(self._location, self._read_commit, some), strict=True)

    def _read_commit(self, version: int) -> list[Any]:
        lines = self._location.fs.cat_file(f"{self._log}{version:020}.json").splitlines()
        return [json.loads(line) for line in lines if line.strip()]

    def _files_in(self, actions: list[Any], kind: str, *, changes_data: bool = False) -> list[tuple[bytes, Cells]]:
        """Return the files that a commit adds or removes. With `changes_data`, leave out those of a compaction."""
        files = [file for action in actions if (file := action.get(kind)) and (file["dataChange"] or not changes_data)]
        return [(name, file.get("partitionValues") or {}) for file in files if (name := self._name_of(file["path"]))]

    def _name_of(self, logged_path: str) -> bytes | None:
        if _ABSOLUTE_PATH.match(logged_path):
            raise self._refusal("files with absolute paths, as a shallow clone does")
        path, root = self._folder + unquote(logged_path), self._location.root
        name = path.removeprefix(root)
        return os.fsencode(name) if path.startswith(root) and self._is_match(name) else None

    def _copy_to(self, copy: Path) -> None:
        """Copy the last checkpoint and the commits since."""
        fs, first = self._location.fs, ""
        try:  # before the listing, which then has all of that checkpoint
            first = f"{json.loads(fs.cat_file(f'{self._log}_last_checkpoint').splitlines()[0])['version']:020}"
        except (FileNotFoundError, ValueError, IndexError):  # it is only a hint, and is not written atomically
            pass
        names = [name for name in self._location.names_at(self._log) if _VERSIONED_FILE.match(name) and name >= first]
        if any(".checkpoint." in name for name in names):
            names += [f"_sidecars/{name}" for name in self._location.names_at(f"{self._log}_sidecars")]
        (copy / "_sidecars").mkdir(parents=True)
        for_each(self._location, lambda name: (copy / name).write_bytes(fs.cat_file(self._log + name)), names)

    def _check_features(self, table: Any) -> None:
        features = set(table.protocol().reader_features or ()) - _SUPPORTED_FEATURES
        if table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none":
            features.add("columnMapping")
        if features:
            raise self._refusal(" and ".join(sorted(features)))

    def _refusal(self, feature: str) -> BadRequest:
        return BadRequest(
            f"the Delta Lake table {self._folder} uses {feature}, which PALM cannot read: export its rows to a folder "
            "of Parquet files, and read that"
        )
