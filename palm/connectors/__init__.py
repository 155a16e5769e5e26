"""The built-in sources and sinks of named jobs: files, SQL queries and tables, and Kafka topics.

### Column types

A column's type comes from the return hint of a named job's last function. Without field types there, it is the type
that the column had in the source or at an earlier stage. Only the types below are kept, so Parquet's float32, int32,
decimals, milliseconds and fixed-size lists are widened, with the same values.

| Type | PostgreSQL | SQLite | Parquet | JSON, Kafka and CSV |
| --- | --- | --- | --- | --- |
| `bool` | `boolean` | 0 or 1 | boolean | `true`, `false` |
| `int` | `bigint`, or `numeric` | integer; fails beyond 64 bits | int64, or decimal | number |
| `float` | `double precision` | real | double | number |
| `Decimal` | `numeric` | text | decimal; text beyond 76 digits | every digit, as a string or number |
| `str` | `text`; NUL fails | text | string | string |
| `bytes` | `bytea` | blob | binary | base64 |
| `date`, `time`, `timedelta` | `date`, `time`, `interval` | ISO 8601 | date, time, duration | ISO 8601 |
| `datetime` | `timestamp` or `timestamptz` | ISO 8601 | timestamp, in UTC if it has a zone | ISO 8601 |
| `UUID` | `uuid` | text | uuid | string |
| `list`, `dict`, class | `jsonb`, or an array of a non-JSON type | JSON text | list, struct or JSON text | JSON |
| `dict[str, T]` | `jsonb` | JSON text | map | JSON |
| `None` | NULL | NULL | null | `null`, or an empty cell |
| mixed types | `text` | each as above | text | each as above |

A PostgreSQL domain counts as its base type. A function that takes a `dict` gets JSON's types. A Parquet decimal arrives
as exact text, and a PostgreSQL `numeric` or a long JSON number as a float. If the function returns that float, the sink
gets the original digits. A reduction rounds such numbers in `dict` rows, so give them a `Decimal` field there.

These are the exceptions:

- NaN and infinity fail, unless PostgreSQL has sent them as strings to a function without field types.
- Nanoseconds fail in the first function's time fields.
- A number does not get its original digits back if a later function has field types, or if it has passed through a
  keyed state.
- A float that was merely printed with extra digits, such as `19.989999999999998`, stays a float.
- New text in a bytes column is taken for base64, with a warning.
- If a whole tuple goes into one column, as in a Parquet file, its bytes stay base64. Return a dataclass to get binary
  columns.
- JSON's `null` in a `jsonb` column becomes NULL.
- Java and JavaScript servers report no types.
"""
