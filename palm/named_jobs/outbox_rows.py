"""The format of a row of `palm_outbox`, which refers to blocks of results in `palm_results` instead of copying them.

A row's size decides when the source pauses, and how much a sink writes at once. So that it can be found without reading
the blocks, their size follows the `StringForm` in the column `form`.
"""

from __future__ import annotations

from itertools import starmap
from operator import attrgetter

from palm.named_jobs.blocks.results import ResultBlock
from palm.named_jobs.job_journal import JobJournal
from palm.named_jobs.records import NumberedIds, results_of, unpack
from palm.named_jobs.rejections import MessageResults
from palm.payloads.declared import StringForm
from palm.ports.journal import Transaction


def encode_form(form: StringForm, block_bytes: int) -> str:
    return f"{form.value}{block_bytes or ''}"


def decode_form(stored: str) -> StringForm:
    return StringForm(stored[0])


def size_of_row(stored_form: str, data_bytes: int) -> int:
    return data_bytes + int(stored_form[1:] or 0)


def expand_blocks(journal: JobJournal, job: int, messages: list[MessageResults]) -> list[list[MessageResults]]:
    """Return the single messages with results that each of the outbox's `messages` stands for."""
    blocks = _load_blocks(journal, job, messages)
    return [
        [message] if message.block_row is None else _messages_of(blocks[message.sequence], message.id)
        for message in messages
    ]


def load_payloads(journal: JobJournal, job: int, messages: list[MessageResults]) -> list[bytes]:
    """Return the results of the messages that `expand_blocks` would return, without an object and an id for each."""
    blocks = _load_blocks(journal, job, messages)
    payloads: list[bytes] = []
    for message in messages:
        payloads += results_of(message.results) if message.block_row is None else blocks[message.sequence].payloads()
    return payloads


def _load_blocks(journal: JobJournal, job: int, messages: list[MessageResults]) -> dict[int | None, ResultBlock]:
    keys = sorted(set(filter(None, map(attrgetter("block_row"), messages))))

    def load(tx: Transaction) -> list[bytes]:
        query = "SELECT data FROM palm_results WHERE job = ? AND start = ? AND number = ?"
        found = tx.execute_batch([(query, [job, *key]) for key in keys])
        if not all(found):  # they are pruned only after they have been written, which a later owner may have done
            journal.check_owner(tx)
        return [data for [(data,)] in found]

    rows = journal.transact(load, read_only=True) if keys else []
    return {block.first: block for data in rows for block in starmap(ResultBlock, unpack(data)[2:])}


def _messages_of(block: ResultBlock, prefix: str) -> list[MessageResults]:
    sequences = block.sequences()
    messages = list(map(MessageResults, sequences, NumberedIds(prefix, sequences), block.endings()))
    return [message for message in messages if message.results != ()] if block.counts else messages
