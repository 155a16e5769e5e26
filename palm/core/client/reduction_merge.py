"""Merges a reduction's partial results, however large they are, using requests of limited size.

Each partial result is a table of values by key. Small partial results are concatenated and sent to the reduce server as
one request. Large partial results are first split by key. A key that has only one value needs no merging and stays at
the client, and the other keys are spread over as many requests as necessary. The workers of a map-reduce
divide their large tables into partitions by key, which saves the client that work.
"""

from __future__ import annotations

from msgspec.structs import replace

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Failure
from palm.core.reduction.tables import FoldEntry, Table, TableCodec
from palm.core.route import Stage

REQUEST_BYTES = 8 * 1024 * 1024
"""Partial results whose total size exceeds this limit are split by key into several merge requests. The limit keeps the
reduce server's answers far below the maximum size of a message.
"""

ENTRY_OVERHEAD_BYTES = 32
"""An upper bound on the bytes needed to encode one entry of a partial result, not counting the entry's key,
identity and value.
"""

MIN_FINISH_REQUESTS = 64
FINISH_REQUEST_KEYS = 256
FINISH_REQUEST_BYTES = 1024 * 1024
"""Keys are finished in many small requests, because `finish` may be slow, and its results larger than the pairs."""


class TableMerge:
    """Merges adjacent partial results of a reduction into one, in one or more steps.

    To start a step, call `requests` and send the returned payloads to the reduce server. The step ends when
    `record_answer` has been called with the answer to each payload. The merge is complete when `requests` returns an
    empty list, and `chunks` then holds the merged result.
    """

    def __init__(self, tables: list[bytes], codec: TableCodec, reducer: Stage) -> None:
        self.chunks: list[bytes] = []
        """The encoded entries of the keys whose values have been merged completely."""
        self._unmerged = tables
        """Encoded entries that still have to be merged. The entries of one key are in message order."""
        self._targets: dict[int, int | None] = {}
        """For each unanswered merge request, the index in `_unmerged` at which the answer will be stored. The index is
        None if the answer needs no further merging.
        """
        self._codec = codec
        self._reducer = reducer

    def requests(self) -> list[bytes]:
        """Start the next step of the merge, and return the payloads to send to the reduce server."""
        tables, self._unmerged = self._unmerged, []
        if sum(map(len, tables)) <= REQUEST_BYTES:
            self._targets = {0: None} if tables else {}
            return [self._codec.join(tables)] if tables else []
        by_key: dict[bytes | str, list[FoldEntry]] = {}
        for entry in Table.concatenate(map(self._codec.decode, tables)):
            by_key.setdefault(entry.group, []).append(entry)
        merged: list[list[FoldEntry]] = []
        small: list[list[FoldEntry]] = []
        requests: list[bytes] = []
        for entries in by_key.values():
            if len(entries) == 1:
                merged.append(entries)
            elif _size(entries) <= REQUEST_BYTES:
                small.append(entries)
            elif any(_size(entries[i : i + 2]) > PAYLOAD_CEILING_BYTES for i in range(0, len(entries), 2)):
                merged.append([self._too_large(entries)])
            else:
                self._add_pairs(entries, requests)
        self.chunks += self._pack(merged)
        for request in self._pack(small):
            self._targets[len(requests)] = None
            requests.append(request)
        return requests

    def record_answer(self, index: int, table: bytes) -> bool:
        """Store the answer to the merge request with this index. Returns True if all requests of the current step have
        now been answered.
        """
        target = self._targets.pop(index)
        if target is None:
            self.chunks.append(table)
        else:
            self._unmerged[target] = table
        return not self._targets

    def _add_pairs(self, entries: list[FoldEntry], requests: list[bytes]) -> None:
        """Add one merge request for each pair of a key's values. This method is used when the key's values do not all
        fit in a single request. Each step of pairwise merging halves the number of values.
        """
        for start in range(0, len(entries), 2):
            table = self._codec.encode(Table.of(entries[start : start + 2]))
            if start + 1 < len(entries):
                self._targets[len(requests)] = len(self._unmerged)
                requests.append(table)
            self._unmerged.append(table)

    def _pack(self, keys: list[list[FoldEntry]]) -> list[bytes]:
        """Encode the entries into payloads of about `REQUEST_BYTES` each, keeping all entries of a key in the same
        payload.
        """
        tables: list[list[FoldEntry]] = []
        room = 0
        for entries in keys:
            size = _size(entries)
            if size > room:
                tables.append([])
                room = REQUEST_BYTES
            tables[-1] += entries
            room -= size
        return [self._codec.encode(Table.of(table)) for table in tables]

    def _too_large(self, entries: list[FoldEntry]) -> FoldEntry:
        key = entries[0].key
        text = (
            f"two partial results for key {key!r:.200} must fit in one message of {PAYLOAD_CEILING_BYTES} bytes "
            "(keep less for each key, or set `every` on the server to reduce smaller groups)"
        )
        failure = Failure("TOO_LARGE", "PayloadTooLarge", text, "", self._reducer.server, self._reducer.function)
        first = min(entry.first for entry in entries)
        return replace(entries[0], value=self._codec.encode_failure(failure), first=first, failed=True)


class PartitionMerge:
    """Merges partial results like `TableMerge`, but each partition of their keys separately, and without decoding."""

    def __init__(self, tables: list[bytes], codec: TableCodec, reducer: Stage) -> None:
        partitions = zip(*map(codec.split_partitions, tables), strict=True)
        self._merges = [TableMerge(list(filter(None, parts)), codec, reducer) for parts in partitions]
        self._origins: dict[int, tuple[TableMerge, int]] = {}
        """For each unanswered request, the merge that has made it, and its index there."""
        self._codec = codec

    @property
    def chunks(self) -> list[bytes]:
        return [self._codec.join_partitions([b"".join(merge.chunks) for merge in self._merges])]

    def requests(self) -> list[bytes]:
        requests: list[bytes] = []
        for merge in self._merges:
            for index, request in enumerate(merge.requests()):
                self._origins[len(requests)] = merge, index
                requests.append(request)
        return requests

    def record_answer(self, index: int, table: bytes) -> bool:
        merge, own_index = self._origins.pop(index)
        merge.record_answer(own_index, table)
        return not self._origins


class TableFinish:
    """Has a map-reduce's workers apply `finish` to a merged table. It is used like a `TableMerge`.

    Only a worker can know how large the results of a key are. It answers as soon as it has enough of them for one
    message, and the keys that it has not reached are divided again in the next step.
    """

    def __init__(self, tables: list[bytes], codec: TableCodec) -> None:
        self.chunks: list[bytes] = []
        self._unfinished = Table.concatenate(map(codec.decode, tables))
        self._codec = codec
        self._unanswered: dict[int, bytes] = {}

    def requests(self) -> list[bytes]:
        table, self._unfinished = self._unfinished, Table()
        by_keys, by_bytes = len(table.keys) // FINISH_REQUEST_KEYS, sum(map(len, table.values)) // FINISH_REQUEST_BYTES
        count = min(len(table.keys), max(MIN_FINISH_REQUESTS, by_keys, by_bytes))
        prefix = self._codec.finish_request_prefix
        # The first keys are often the most frequent and the largest, so each request gets keys from the whole table.
        requests = [prefix + self._codec.encode(table[start::count]) for start in range(count)]
        self._unanswered = dict(enumerate(requests))
        return requests

    def record_answer(self, index: int, table: bytes) -> bool:
        request = self._unanswered.pop(index)
        self.chunks.append(table)
        if count := self._codec.count_unfinished(table):
            left_out = self._codec.decode(request)[-count:]
            self._unfinished = Table.concatenate([self._unfinished, left_out])
        return not self._unanswered


Merge = TableMerge | PartitionMerge | TableFinish


def start_merge(tables: list[bytes], codec: TableCodec, reducer: Stage, *, is_large: bool = False) -> Merge:
    if all(map(codec.has_columns, tables)):  # a worker decodes these one at a time, so they need little memory
        is_large = sum(map(len, tables)) > REQUEST_BYTES // 2
    by_partition = is_large or any(map(codec.is_partitioned, tables))
    return (PartitionMerge if by_partition else TableMerge)(tables, codec, reducer)


def _size(entries: list[FoldEntry]) -> int:
    sizes = [len(entry.key) + len(entry.identity.encode()) + len(entry.value) for entry in entries]
    return sum(sizes) + ENTRY_OVERHEAD_BYTES * len(entries)
