"""Reads a job's stored inputs, and parses those that are raw rows."""

from __future__ import annotations

from typing import Sequence

import msgspec

from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.records import Chunk, NumberedIds, load_results, result_ids, results_of, unpack
from palm.named_jobs.source_records import Records
from palm.named_jobs.unreadable import Unreadable
from palm.ports.journal import Transaction
from palm.wire.source_record import Record


def load_chunk(tx: Transaction, job: int, prefix: str, sequence: int) -> Chunk:
    """Read the stored chunk of inputs that contains the message with the given sequence number."""
    [(start, packed_ids, data)] = tx.execute(
        "SELECT start, ids, data FROM palm_inputs WHERE job = ? AND start <= ? ORDER BY start DESC LIMIT 1",
        [job, sequence],
    )
    type_codes, payloads, *raw = unpack(data)
    reasons: dict[int, str] = {}
    if raw:
        payloads, reasons = parse_rows(msgspec.convert(raw[0], RawRows))
    ids: Sequence[str]
    if packed_ids is None:  # numbered ids are not stored
        ids = NumberedIds(prefix, range(start, start + len(payloads)))
    else:
        ids = unpack(packed_ids)
    records: Records = {}
    if rows := tx.execute("SELECT data FROM palm_input_records WHERE job = ? AND start = ?", [job, start]):
        [(packed_records,)] = rows
        records = msgspec.msgpack.decode(packed_records, type=dict[int, Record])
    unreadable = {start + index: reason for index, reason in reasons.items()}
    return Chunk(start, ids, payloads, type_codes, records, unreadable)


def load_identified_results(
    tx: Transaction, job: int, prefix: str, sequences: set[int]
) -> dict[int, list[tuple[str, bytes]]]:
    """Read the results of some messages with their ids, as a sink gets them. Pruned messages are left out."""
    identified: dict[int, list[tuple[str, bytes]]] = {}
    for wanted in sorted(sequences):
        if wanted in identified:  # it is in the same chunk as an earlier message
            continue
        if not tx.execute("SELECT 1 FROM palm_inputs WHERE job = ? AND start <= ? AND stop > ?", [job, wanted, wanted]):
            continue
        chunk = load_chunk(tx, job, prefix, wanted)
        for sequence, ending in load_results(tx, job, chunk.start).items():
            if sequence in sequences:
                results = results_of(ending)
                ids = result_ids(chunk.ids[sequence - chunk.start], len(results))
                identified[sequence] = list(zip(ids, results, strict=True))
    return identified


def parse_rows(rows: RawRows) -> tuple[Sequence[bytes], dict[int, str]]:
    """Return the payload of each row, and the reason for each row that cannot be sent, by its index."""
    if rows.layout == NO_LAYOUT:
        return rows.text.splitlines(), {}
    # A process that only reads the journal has no source that could supply the parser.
    from palm.connectors.files.formats.raw_csv import parse_raw_rows

    records = parse_raw_rows(rows)
    if not isinstance(records, list):  # they are held by column, so all are readable
        return records, {}  # type: ignore[return-value]  # see above
    reasons = {index: record.reason for index, record in enumerate(records) if type(record) is Unreadable}
    return [record.raw if type(record) is Unreadable else record for record in records], reasons
