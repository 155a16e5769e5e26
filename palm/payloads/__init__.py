"""Encoding and decoding of users' values: JSON, protobuf, pydantic, numpy and tables.

### Payload types

These rules apply to functions whose encoding follows from their type hints, as it does without the option `codec`.

**Validation.** A parameter of an `@palm.rpc` method can take its default and its bounds from pydantic, as in `size: int
= Field(10, ge=1)`. If a function returns a value that does not match its own hint, the caller gets `HandlerFailed`. If
the result does not match the caller's `returns`, the caller gets `MessageFailed`. These errors name the function, the
field and the reason. To reject unknown keys, use `extra="forbid"` on a model or `forbid_unknown_fields=True` on a
Struct.

**pydantic.** PALM is tested with pydantic 2.11 and later. Every field of a model is sent, so a receiver in another
language sees the defaults. PALM records which fields were unset in tabs and spaces, which JSON parsers ignore.

A server rejects a model that its validators change again, as one that hashes a password does. A stage that receives
such a model from the previous stage therefore needs a class without that validator. A validator is harmless if it
leaves its own output unchanged, as `str.lower` does, or changes only the order of a list, as `list(set(tags))` can. A
client runs the validators of a result too, but keeps the values that the server sent. A server does not validate a
model that its function returns, so set `validate_assignment=True` to catch wrong assignments.

**Strings.** A function with the hint `int | str` receives `"123"` from a Python client as a string, and `123` as a
number. PALM never changes a payload that is passed as bytes. If a route is made of methods, the client raises
`BadRequest` if one stage returns plain text and the next takes JSON, or the reverse.

**No result.** The gateway answers with status 204 if `Client.call` would return `None`.

**Special functions.** A generator's hint is `Iterator[T]`, `Iterable[T]` or `AsyncIterator[T]`. A function that returns
a list has one result, a JSON array, even if its hint is `Iterable[T]`. A `SourceServer` can name its branches with
`tuple[Literal["odd", "even"], int]`. A `"zip"` sink takes `tuple[int, str]` for one type per branch, or `list[int]` for
the same type from all. Add `PartFailed` and `None` to the hint of `gather` if they can occur.

**Values that would change.** If an encoding would lose part of a value, sending it raises `TypeError`, and returning it
fails the message with `HandlerFailed`.

| Value | How to send it |
| --- | --- |
| NaN or infinity in JSON | `None`, or a numpy array |
| keys that JSON would merge, such as `1` and `"1"` | use keys of one type |
| a model's field and an extra with the same key and another value | rename the extra |
| a time with nanoseconds | `timestamp.floor("us")` |
| a masked array with masked items | `array.filled(numpy.nan)` or `array.compressed()` |
| an array with a unit | `numpy.asarray(array)` |
| a data frame column with values of several types | convert the column to one type |

**Keys.** The keys of a `dict[int | str, ...]` arrive as strings.

**Bytes.** Inside JSON, bytes are base64, except that pydantic writes them as UTF-8 text. If a function returns a plain
dict with `bytes` keys, a model receives those keys as base64.

A result of type `tuple[str, bytes]` is a JSON array. A parameter whose list, tuple or union hint names `bytes` receives
the raw payload, so `client.remote` sends it only bytes. Such a tuple is decoded only for a `MapReduceServer`'s `map`,
and for the stage right after such a server. Elsewhere it arrives as JSON, with a warning: use a `NamedTuple` instead.

**Times.** Nanoseconds from Java or HTTP are truncated, except that pydantic rounds durations. A dict is refused if two
of its keys would then be equal. In a named job's source, a row with nanoseconds fails. Declare the value as `str` to
keep every digit.

**Arrays and tables.** The hint of an array is `numpy.ndarray` or `NDArray[...]`, and object arrays are refused. An
Arrow stream is refused if it would expand both beyond 63 MiB and by a factor of more than 100, or beyond 2 GiB.
"""
