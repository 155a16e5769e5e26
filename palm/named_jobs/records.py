"""The format in which the journal stores a named job's inputs and errors. A change to this format is a change to the
journal's schema.

Consecutive inputs are stored together in a *chunk*, which is one MessagePack value. Chunks are used because writing a
database row for each message would take longer than sending the message.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import starmap
from typing import Any, Iterator, Mapping, NamedTuple, Sequence, overload

import msgspec

from palm import errors
from palm.core.application_errors import decode_details, encode_details
from palm.core.text.printable import encodable
from palm.errors import DeadLettered, DeadlineExpired, PalmError, PayloadTooLarge
from palm.messaging.message_errors import rebuild_error
from palm.messaging.payloads import encoded_payload
from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.blocks.results import ResultBlock
from palm.named_jobs.progress import Ending, Inputs
from palm.named_jobs.source_records import Records, select_records
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.codecs import form_of_value
from palm.payloads.declared import StringForm
from palm.ports.journal import Row, Transaction

pack = msgspec.msgpack.encode
unpack = msgspec.msgpack.decode

Results = dict[int, bytes | list[bytes]]
"""The result of each message, or a list unless it has exactly one, by sequence number."""

BYTES = "-"
VALUE = "v"
"""The one-character codes that mark a stored payload as raw bytes or as an encoded value. The type code of a string
payload is its `StringForm`, which says whether the string is plain text or JSON.
"""


class NumberedIds(Sequence[str]):
    """Generated message ids for a source that supplies none. Each id is a prefix followed by the sequence number."""

    def __init__(self, prefix: str, sequences: Sequence[int]) -> None:
        self.prefix = prefix
        self.sequences = sequences

    def __len__(self) -> int:
        return len(self.sequences)

    def __iter__(self) -> Iterator[str]:
        prefix = self.prefix
        return iter([f"{prefix}{sequence}" for sequence in self.sequences])

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> NumberedIds: ...
    def __getitem__(self, index: int | slice) -> str | NumberedIds:
        if isinstance(index, slice):
            return NumberedIds(self.prefix, self.sequences[index])
        return f"{self.prefix}{self.sequences[index]}"


class Chunk(NamedTuple):
    """Consecutive inputs that are stored together, beginning at the sequence number `start`.

    `type_codes` has a one-character type code for each payload, or is empty if all the payloads are bytes.
    `unreadable` is as in `Inputs`.
    """

    start: int
    ids: Sequence[str]
    payloads: Sequence[bytes]
    type_codes: str
    records: Records = {}
    unreadable: Mapping[int, str] = {}

    @property
    def sequences(self) -> range:
        return range(self.start, self.start + len(self.payloads))

    def inputs(self, sequences: Sequence[int]) -> Inputs:
        """Return the chunk's messages that have the given sequence numbers, which must be in ascending order."""
        forms = self.type_codes.replace(VALUE, StringForm.OTHER)
        if not forms.strip(StringForm.OTHER):  # no payload is a string, so the sender has none to convert
            forms = ""
        whole = Inputs(self.sequences, self.ids, self.payloads, forms, self.records, self.unreadable)
        return whole if len(sequences) == len(self.payloads) else select_inputs(whole, sequences)

    def value(self, sequence: int) -> Any:
        """Decode a message's payload back to the original string or JSON value. Other payloads stay bytes."""
        index = sequence - self.start
        payload = self.payloads[index]
        if not self.type_codes or self.type_codes[index] == BYTES:
            return payload
        try:
            if self.type_codes[index] == StringForm.TEXT:
                return payload.decode()
            return msgspec.json.decode(payload)
        except (msgspec.DecodeError, UnicodeDecodeError):  # a protobuf message, an array or a table
            return payload


class Snapshot(NamedTuple):
    """A record that was encoded when it was produced, because its producer may change it afterwards."""

    value: Any
    payload: bytes
    type_code: str


def select_inputs(inputs: Inputs, sequences: Sequence[int]) -> Inputs:
    """Return some of the messages, whose sequence numbers must be in ascending order."""
    indexes: Sequence[int]
    if sequences and sequences[-1] - sequences[0] == len(sequences) - 1:  # they can then share their metadata
        sequences = range(sequences[0], sequences[-1] + 1)
        indexes = range(first := bisect_left(inputs.sequences, sequences[0]), first + len(sequences))
    else:
        indexes = [bisect_left(inputs.sequences, sequence) for sequence in sequences]
    ids = inputs.ids
    return Inputs(
        sequences,
        NumberedIds(ids.prefix, sequences) if isinstance(ids, NumberedIds) else [ids[index] for index in indexes],
        [inputs.payloads[index] for index in indexes],
        inputs.forms and "".join(inputs.forms[index] for index in indexes),
        select_records(inputs.records, sequences),
        {sequence: inputs.unreadable[sequence] for sequence in filter(inputs.unreadable.__contains__, sequences)},
    )


def select_ids(ids: Sequence[str], start: int, sequences: Sequence[int]) -> Sequence[str]:
    """Return the ids of some messages of the chunk that begins at `start`."""
    if isinstance(ids, NumberedIds):
        return NumberedIds(ids.prefix, sequences)
    return [ids[sequence - start] for sequence in sequences]


def pack_payloads(type_codes: str, payloads: Sequence[bytes] | RawRows) -> bytes:
    """Encode a chunk's payloads. Unparsed rows are a third item, which release 0.16.0 cannot misread."""
    if not isinstance(payloads, RawRows):
        return pack((type_codes, list(payloads)))
    return pack(("", payloads.text.splitlines()) if payloads.layout == NO_LAYOUT else ("", (), payloads))


def load_results(tx: Transaction, job: int, start: int) -> Results:
    """Read the results for the chunk of inputs that begins at `start`, keyed by sequence number. If a message was
    retried, the results of the retry replace its earlier results.
    """
    query = "SELECT data FROM palm_results WHERE job = ? AND start = ? ORDER BY number"
    return unpack_results(tx.execute(query, [job, start]))


def unpack_results(rows: list[Row]) -> Results:
    """Decode the `data` of rows of `palm_results`, oldest first."""
    results: Results = {}
    for (data,) in rows:  # one for each commit in which messages of the chunk succeeded
        sequences, endings, *blocks = unpack(data)
        for block in starmap(ResultBlock, blocks):
            results.update(zip(block.sequences(), block.endings(), strict=True))
        results.update(zip(sequences, endings, strict=True))
    return results


def load_unfinished(tx: Transaction, job: int, sequences: range) -> list[int]:
    """Return the sequence numbers of a chunk of inputs that have neither results nor a failure."""
    query = "SELECT sequence FROM palm_failures WHERE job = ? AND sequence >= ? AND sequence < ?"
    failures = tx.execute(query, [job, sequences.start, sequences.stop])
    finished = {sequence for (sequence,) in failures}
    finished.update(load_results(tx, job, sequences.start))
    return [sequence for sequence in sequences if sequence not in finished]


def id_prefix(name: str, token: str) -> str:
    """Return the text with which the numbered ids of a job start."""
    return f"{name}:{token}:"


def result_ids(message_id: str, count: int) -> list[str]:
    """Return the ids of a message's results. An only result has the id of its message."""
    if count == 1:
        return [message_id]
    return [f"{message_id}/{index}" for index in range(count)]


def encode_payloads(values: Sequence[Any], limit_bytes: int) -> tuple[list[bytes], str, dict[int, str]]:
    """Encode source records as payloads.

    Returns the payloads, a string with one type code per payload, and a dict that maps the index of each unsendable
    record to the reason.
    """
    # Files and Kafka supply bytes, which need no Python code for each record.
    if set(map(type, values)) <= {bytes} and max(map(len, values), default=0) <= limit_bytes:
        return list(values), BYTES * len(values), {}
    payloads = []
    type_codes = []
    reasons = {}
    for index, value in enumerate(values):
        # An unsendable record gets a payload too, so that the indexes stay aligned.
        payload = b""
        type_code = BYTES
        if isinstance(value, Unreadable):
            payload = value.raw[:limit_bytes]
            reasons[index] = value.reason
        elif type(value) is Snapshot and len(value.payload) <= limit_bytes:
            _, payload, type_code = value
        else:
            if type(value) is Snapshot:  # it is too large, and `encoded_payload` words the error
                value = value.payload
            try:
                payload = encoded_payload(value, limit_bytes, "the record")
            except (TypeError, PayloadTooLarge) as error:
                reasons[index] = str(error)
            else:
                if not isinstance(value, bytes):
                    form = form_of_value(value, payload)
                    type_code = VALUE if form is StringForm.OTHER else form
        payloads.append(payload)
        type_codes.append(type_code)
    return payloads, "".join(type_codes), reasons


def results_of(ending: Ending | list[bytes]) -> Sequence[bytes]:
    """Return a message's results, of which a failed message has none. Several come from the journal as a list."""
    if isinstance(ending, bytes):
        return (ending,)
    if isinstance(ending, PalmError):
        return ()
    return ending


def pack_error(error: PalmError) -> bytes:
    """Encode an error's class, message and simple attributes.

    Pickle is avoided because anyone who can write to the database could then run code in the processes that read it.
    """
    # The reader looks the class up in `palm.errors`, so any other class is stored as its nearest base from there.
    public_class = next(base for base in type(error).__mro__ if getattr(errors, base.__name__, None) is base)
    attributes: dict[str, str | float] = {}
    for name, value in vars(error).items():
        if isinstance(value, str):
            attributes[name] = escape_for_storage(value)
        elif isinstance(value, int | float):
            attributes[name] = value
    if isinstance(error, errors.ApplicationError) and "_classes" in attributes:
        public_class = errors.HandlerFailed
        attributes["details"] = encode_details(error.details)  # as text, because attributes are only simple values
    return pack((public_class.__name__, escape_for_storage(str(error)), attributes))


def unpack_error(data: bytes) -> PalmError:
    class_name, text, attributes = unpack(data)
    if "_classes" in attributes:
        attributes["details"] = decode_details(attributes["details"])
    return rebuild_error(class_name, text, attributes)


def ledger_column_for(error: PalmError) -> str:
    """Return the name of the counter column in `palm_jobs` that counts messages with this error."""
    if isinstance(error, DeadlineExpired):
        return "expired"
    if isinstance(error, DeadLettered):
        return "dead_lettered"
    return "failed"


def escape_for_storage(text: str) -> str:
    """Escape the characters that a database cannot store."""
    if text.isascii() and "\0" not in text:  # every failed row has about eight texts
        return text
    return encodable(text).replace("\0", "\\0")
