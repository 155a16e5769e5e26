"""A value arrives equal and with its type, however it is sent and however the function is hinted."""

import dataclasses
import enum
import json
import uuid
from collections import OrderedDict
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pandas
import pydantic
import pytest
import typing_extensions
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field

import palm
from palm.payloads.codecs import BadPayload, codec_of, encode_value
from palm.testing import simulate
from tests.support.examples import scaled
from tests.support.zoned_times import zoned_times


class Colour(enum.Enum):
    RED = "red"


class Html(str):
    def __str__(self):
        return self


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30)), timezone(timedelta(seconds=3208))])
TYPES = {
    "int": (int, st.integers()),
    "float": (float, st.floats()),
    "str": (str, st.text() | st.sampled_from(["YQ==", '"\t \t   ', Html("<b>")])),
    "bytes": (bytes, st.binary() | st.sampled_from([b"abcd", b"hello"])),
    "decimal": (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    "date": (date, st.dates()),
    "time": (time, st.times()),
    "datetime": (datetime, st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=ZONES)),
    "zoned": (datetime, zoned_times()),
    "timedelta": (timedelta, st.timedeltas(timedelta(-9999), timedelta(9999))),
    "uuid": (uuid.UUID, st.uuids()),
    "enum": (Colour, st.just(Colour.RED)),
    "optional": (bytes | None, st.none() | st.just(b"abcd")),
    "nested": (dict[str, list[bytes]], st.dictionaries(st.text(), st.lists(st.text().map(str.encode)), max_size=2)),
    "pair": (tuple[str, bytes], st.tuples(st.text(), st.text().map(str.encode))),
}
RECORDS = {
    "dataclass": lambda hint: dataclasses.make_dataclass("Row", [("cell", hint), ("count", int, 1)]),
    "struct": lambda hint: msgspec.defstruct("Row", [("cell", hint), ("count", int, 1)]),
    "model": lambda hint: pydantic.create_model("Row", cell=(hint, ...), count=(int, 1)),
    "dict": lambda hint: TypedDict("Row", {"cell": hint, "count": int}, total=False),
}
ROWS = {(record, name): make(hint) for record, make in RECORDS.items() for name, (hint, _) in TYPES.items()}
PARAMETERS = {"rpc": lambda hint: hint, "constrained": lambda hint: Annotated[hint, Field(description="a cell")]}
HINTINGS = [*RECORDS, *PARAMETERS]


def echo(hinting, name):
    """Return a method that returns the row that it receives."""
    if hinting in RECORDS:

        def method(self, row):
            return row

        method.__annotations__ = dict.fromkeys(["row", "return"], ROWS[hinting, name])
    else:

        @palm.rpc
        def method(self, cell, count=1):
            return {"cell": cell, "count": count}

        method.__annotations__ = {"cell": PARAMETERS[hinting](TYPES[name][0]), "return": ROWS["dict", name]}
    method.__name__, method.__qualname__ = f"{hinting}_{name}", f"Echo.{hinting}_{name}"
    return method


METHODS = {f"{hinting}_{name}": echo(hinting, name) for hinting in HINTINGS for name in TYPES}
CELLS = st.one_of(st.tuples(st.just(name), values) for name, (_, values) in TYPES.items())


def send(client, way, method, row, returns):
    if way == "remote":
        is_rpc = "cell" in method.__annotations__
        return client.remote(method)(**row) if is_rpc else client.remote(method)(row)
    route = f"echo.{method.__name__}"
    if way == "task":
        return client.enqueue(route, row).result(returns=returns)
    return (
        client.call(route, row, returns=returns) if way == "call" else next(client.map([row], route, returns=returns))
    )


def is_unrepresentable(cell, records):
    if isinstance(cell, bytes):
        return "model" in records and cell.decode(errors="ignore").encode() != cell
    return isinstance(cell, float) and cell - cell != 0


@settings(max_examples=scaled(160), deadline=None, phases=[Phase.explicit, Phase.generate])
@given(
    CELLS,
    st.sampled_from(["call", "map", "task", "remote"]),
    st.sampled_from(HINTINGS),
    *[st.sampled_from(list(RECORDS))] * 2,
)
@example(("timedelta", timedelta(400)), "call", "model", "struct", "dataclass")
@example(("bytes", b"hello"), "task", "model", "dict", "dataclass")
@example(("bytes", b"abcd"), "call", "rpc", "model", "model")
@example(("bytes", b"\xff"), "remote", "constrained", "dict", "dict")
@example(("bytes", b"\xff"), "map", "constrained", "struct", "dataclass")
def check_values(client, typed_cell, way, hinting, sent_as, received_as):
    name, cell = typed_cell
    method = METHODS[f"{hinting}_{name}"]
    if way == "remote":
        sent_as = received_as = hinting if hinting in RECORDS else "dict"
    try:
        row = send(client, way, method, ROWS[sent_as, name](cell=cell), ROWS[received_as, name])
    except (TypeError, palm.MessageFailed) as error:
        assert is_unrepresentable(cell, (sent_as, hinting)) and "cell" in str(error), error
        return
    fields = row if received_as == "dict" else {"cell": row.cell, "count": row.count}
    if name == "zoned":  # in an hour that its zone repeats or skips, a time equals none of another zone
        cell = datetime.fromisoformat(cell.isoformat())
        assert fields["cell"].utcoffset() == cell.utcoffset()
    assert fields["cell"] == cell and isinstance(cell, type(fields["cell"]))
    assert fields.get("count") == 1 or sent_as == hinting == received_as == "dict"


def test_value_arrives_unchanged_or_fails_with_its_field():
    with simulate(type("Echo", (palm.RegisteredServer,), METHODS), name="echo", instances=1, seed=0) as sim:
        check_values(sim.client())


def hashed(password):
    return f"#{password}"


class Address(BaseModel):
    city: str | None = None
    street: str = None


class Change(BaseModel, extra="forbid"):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    name: str | None = Field(None, alias="fullName")
    is_active: bool = True
    homes: list[Address] = []


class User(BaseModel):
    password: Annotated[str, AfterValidator(hashed)]


class Account(BaseModel):
    password: str

    @pydantic.model_validator(mode="after")
    def hash(self):
        self.password = hashed(self.password)
        return self


class Login(BaseModel):
    name: str
    password: pydantic.SecretStr


class Page(TypedDict):
    size: Annotated[int, Field(ge=1)]
    cursor: bytes


class Span(NamedTuple):
    days: Annotated[int, Field(ge=1)]


class Site(palm.RegisteredServer):
    @palm.rpc
    def update(self, change: Change) -> Change:
        return change

    @palm.rpc
    def search(
        self, size: int = Field(10, ge=1), tags: list[str] = Field(default_factory=list), text: str = Field()
    ) -> list:
        return [size, tags, text]

    @palm.rpc(batch=4)
    def sizes(self, size: list[int] = Field(10, ge=1)) -> list[int]:
        return size

    @palm.rpc
    def sign_up(self, password: Annotated[str, AfterValidator(hashed)]) -> Annotated[str, AfterValidator(hashed)]:
        return password

    def protect(self, password: Annotated[str, AfterValidator(hashed)]) -> str:
        return password

    def raw(self, payload):
        return payload

    def register(self, user: User) -> User:
        return user

    def open(self, account: Account) -> list[Account]:
        return [account]

    def profile(self, name: str) -> Login:
        return Login(name=name, password="private")

    def export(self, name: str) -> tuple[str, bytes]:
        return name, b"\xff"

    def tomorrow(self, at: pandas.Timestamp) -> dict[str, pandas.Timestamp]:
        return {"at": at + pandas.Timedelta(days=1)}


class Cities(palm.ReduceServer):
    def key(self, address: Address) -> Address:
        return address

    def first(self, one: Address, other: Address) -> Address:
        return one


@pytest.fixture
def client():
    with simulate(Site, name="site", instances=1, seed=1) as sim:
        yield sim.client()


def test_unset_fields_stay_unset_and_are_still_sent(client):
    change = Change(fullName="Anna", homes=[Address(city=None)])
    for result in (
        client.remote(Site.update)(change),
        client.call("site.update", {"change": change}, returns=Change),
        client.enqueue("site.update", {"change": change}).result(returns=Change),
    ):
        assert result == change
        assert result.model_dump(exclude_unset=True) == {"name": "Anna", "homes": [{"city": None}]}
    assert json.loads(encode_value(change)) == change.model_dump(mode="json", by_alias=True)


def test_caller_without_returns_sees_plain_json(client):
    payload = {"change": Change(id=uuid.UUID(int=1))}
    plain = payload["change"].model_dump_json(by_alias=True).encode()
    assert [client.call("site.update", payload), *client.map([payload] * 3, "site.update")] == [plain] * 4
    assert client.enqueue("site.update", payload).result() == plain
    assert client.call("site.raw", encode_value(payload)) == encode_value(payload)


def test_result_that_does_not_fit_fails_alone(client):
    results = client.map([b"1", b"2", b"x", b"4", b"5"], "site.raw", returns=int, errors="yield")
    assert [getattr(result, "sequence", result) for result in results] == [1, 2, 2, 4, 5]


def test_equal_models_are_one_key_whichever_fields_are_set():
    with simulate(Cities, name="cities", seed=1) as sim:
        assert len(list(sim.client().map([Address(), Address(city=None)], "cities.first"))) == 1


def test_field_gives_a_parameter_its_default_and_bounds(client):
    assert client.remote(Site.search)(text="a") == [10, [], "a"]
    assert client.remote(Site.sizes)() == 10
    for arguments, reason in ({"text": "a", "size": 0}, "'size'.*greater than or equal to 1"), ({}, "missing.*'text'"):
        with pytest.raises(palm.MessageFailed, match=reason):
            client.call("site.search", arguments)
    with pytest.raises(TypeError, match="'size'.*greater than"):
        client.remote(Site.search)(0, text="a")


def test_constraints_in_records_hold_and_keep_the_encoding():
    assert codec_of(Page).decode(b'{"size": 1, "cursor": "/w=="}') == {"size": 1, "cursor": b"\xff"}
    for hint, value in (list[Page], [{"size": 0, "cursor": b""}]), (Span, Span(0)):
        with pytest.raises(BadPayload, match="greater than or equal to 1"):
            codec_of(hint).decode(encode_value(value))
        with pytest.raises(ValueError, match="greater than or equal to 1"):
            codec_of(hint).encode(value)


def test_validators_take_effect_once(client):
    assert client.remote(Site.sign_up)("a") == "##a"  # once for the parameter, and once for the result
    assert client.remote(Site.protect)("a") == "#a"
    assert client.remote(Site.register)({"password": "a"}).password == "#a"
    assert client.call("site.open", {"password": "a"}, returns=list[Account])[0].password == "#a"
    for route, payload in ("site.register", User(password="a")), (["site.register"] * 2, {"password": "a"}):
        with pytest.raises(palm.MessageFailed, match=r"\$.password has been through its validator.*send a dict"):
            client.call(route, payload)


def test_other_validators_of_the_receiver_still_run(client):
    assert client.call("site.register", Account(password="a"), returns=Account).password == "###a"


def test_result_may_mask_a_secret_unless_the_caller_expects_it(client):
    assert client.call("site.profile", "ann", returns=dict) == {"name": "ann", "password": "**********"}
    with pytest.raises(palm.MessageFailed, match="masked a secret.*password"):
        client.remote(Site.profile)("ann")


def test_tuple_with_bytes_is_a_result(client):
    assert client.remote(Site.export)("a") == ("a", b"\xff")


def test_pandas_times_are_times(client):
    at = pandas.Timestamp("2026-01-02 03:04:05.678", tz=ZoneInfo("Europe/Berlin"))
    [result] = client.call("site.tomorrow", at, returns=dict[str, pandas.Timestamp]).values()
    assert type(result) is pandas.Timestamp and result - at == timedelta(days=1)
    assert encode_value([pandas.Timedelta(seconds=1)]) == encode_value([timedelta(seconds=1)])
    for value, reason in (at + pandas.Timedelta(1), "nanoseconds"), (pandas.NaT, "replace it with None"):
        with pytest.raises(TypeError, match=reason):
            client.call("site.tomorrow", value)


LAST_NS, LAST_US = "2026-12-31T23:59:59.999999999Z", datetime(2026, 12, 31, 23, 59, 59, 999999, tzinfo=UTC)


class Seen(msgspec.Struct, tag=True, rename="upper"):
    at: Annotated[datetime, msgspec.Meta(description="when")] | None


class Quoted(msgspec.Struct, tag=True, rename="upper"):
    at: str


class Packed(msgspec.Struct, tag=True, array_like=True):
    text: str
    at: datetime


class Stamp(NamedTuple):
    at: datetime
    text: str


@pytest.mark.parametrize(
    ("hint", "sent", "received"),
    [
        (datetime, LAST_NS, LAST_US),
        (datetime, "9999-12-31T23:59:59.9999999", datetime.max),
        (list[time], ["23:59:50.0000009", "23:59:50.500"], [time(23, 59, 50), time(23, 59, 50, 500_000)]),
        (time, "23:59:59.9999995+00:00", LAST_US.timetz()),
        (list[timedelta], ["-PT0.9999999S", "P0.9999999D"], [-timedelta(0, 0, 999999), timedelta(0, 86399, 991360)]),
        (dict[datetime, str], {LAST_NS: LAST_NS}, {LAST_US: LAST_NS}),
        (tuple[str, datetime, Decimal], [LAST_NS, LAST_NS, "0.12345678"], (LAST_NS, LAST_US, Decimal("0.12345678"))),
        (
            list[Seen | Quoted],
            [{"type": "Seen", "AT": LAST_NS}, {"type": "Quoted", "AT": LAST_NS}],
            [Seen(LAST_US), Quoted(LAST_NS)],
        ),
        (Packed, ["Packed", LAST_NS, LAST_NS], Packed(LAST_NS, LAST_US)),
        (
            list[Stamp | dict[str, str]],
            [[LAST_NS, LAST_NS], {"at": LAST_NS}],
            [Stamp(LAST_US, LAST_NS), {"at": LAST_NS}],
        ),
        (Annotated[datetime, Field(description="for pydantic")], LAST_NS, LAST_US),
        (pandas.Timestamp, LAST_NS, pandas.Timestamp(LAST_NS)),
    ],
)
def test_nanoseconds_are_truncated_in_times_and_kept_in_strings(hint, sent, received):
    assert codec_of(hint).decode(json.dumps(sent).encode()) == received


@pytest.mark.parametrize("fractions", [(".999999998", ".999999999"), (".1234561", ".1234562"), (".500", ".500000001")])
@pytest.mark.parametrize("zone", ["", "Z", "+02:00"])
def test_keys_that_differ_only_in_nanoseconds_are_refused(fractions, zone):
    payload = json.dumps({f"2026-12-31T23:59:59{fraction}{zone}": 1 for fraction in fractions}).encode()
    for constraint in (msgspec.Meta(), Field()):
        with pytest.raises(BadPayload, match="nanoseconds.*declare .* as str"):
            codec_of(Annotated[dict[datetime, int], constraint]).decode(payload)
        assert len(codec_of(Annotated[dict[str, int], constraint]).decode(payload)) == 2


@pytest.mark.parametrize(
    ("kind", "first", "merged", "distinct"),
    [
        (datetime, "2026-12-31T23:59:59.5Z", "2026-12-31T23:59:59.500000001Z", "2026-12-31T23:59:59.500001001Z"),
        (time, "23:59:59", "23:59:59.0000009", "23:59:59.0000019"),
        (timedelta, "PT1S", "PT0.9999999S", "PT0.9999989S"),
    ],
)
@pytest.mark.parametrize("mapping", [dict, OrderedDict])
def test_model_refuses_only_the_keys_that_it_would_merge(mapping, kind, first, merged, distinct):
    model = pydantic.create_model("Readings", series=(list[mapping[kind, Any] | None], ...))

    def decode(key):
        return codec_of(model).decode(json.dumps({"series": [None, {first: 1, key: 2}]}).encode())

    assert list(decode(distinct).series[1].values()) == [1, 2]
    with pytest.raises(BadPayload, match="drops the nanoseconds of keys"):
        decode(merged)


def test_validator_may_drop_items_of_a_dict_with_times_as_keys():
    latest = AfterValidator(lambda items: dict([max(items.items())]))
    payload = json.dumps({"2026-01-01T00:00:00Z": LAST_NS, "2026-01-02T00:00:00Z": LAST_NS}, indent="\t").encode()
    assert [key.day for key in codec_of(Annotated[dict[datetime, str], latest]).decode(payload)] == [2]


def test_nanoseconds_are_truncated_in_the_simulator():
    class Clock(palm.RegisteredServer):
        def year(self, at: datetime) -> int:
            return at.year

        @palm.rpc
        def year_of(self, at: datetime, note: bytes) -> tuple[int, str]:
            return at.year, note.decode()

    with simulate(Clock, name="clock") as sim:
        client = sim.client()
        assert client.call("clock.year", json.dumps(LAST_NS).encode(), returns=int) == 2026
        assert client.call("clock.year_of", {"at": LAST_NS, "note": b"abcd"}, returns=list) == [2026, "abcd"]
        assert client.enqueue("clock.year_of", {"at": LAST_NS, "note": b""}).result(returns=list) == [2026, ""]


def test_decimal_field_keeps_the_digits_of_a_json_number():
    price = pydantic.create_model("Price", amounts=(list[Decimal], ...))
    decoded = codec_of(price).decode(b'{"amounts": [99999999999999.99, 1.50]}')
    assert list(map(str, decoded.amounts)) == ["99999999999999.99", "1.50"]


def test_bytes_reach_every_kind_of_pydantic_field():
    options = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    for hint, config in (pydantic.Base64Bytes, None), (bytes, options), (str | bytes, None):
        model = pydantic.create_model("Upload", __config__=config, content=(hint, ...))
        received = codec_of(model).decode(encode_value({"content": b"abcd"}))
        assert received.content == codec_of(model).decode(encode_value(received)).content == b"abcd"


@pytest.mark.parametrize("fields", [{"anything": float("nan")}, {"items": {"a": [float("inf")]}}, {"x": float("nan")}])
def test_nan_in_an_untyped_field_of_a_model_is_refused(fields):
    declared = {"anything": (object, 0), "items": (dict, {})}
    options = pydantic.ConfigDict(extra="allow")
    model = pydantic.create_model(
        "Open", __config__=options, **{key: declared[key] for key in declared.keys() & fields}
    )
    for hint, value in (model, model(**fields)), (list[model], [model(**fields)]):
        with pytest.raises((TypeError, ValueError), match="JSON cannot represent"):
            codec_of(hint).encode(value)


class Labels(BaseModel):
    owner: str | None = None
    tags: list[str] = Field(default_factory=list)


class Changes(typing_extensions.TypedDict):
    draft: Labels
    final: Labels


class MoreChanges(Changes):
    archived: Labels


@pytest.mark.parametrize("sent_as", [Changes, MoreChanges])
def test_models_in_a_typed_dict_keep_their_set_fields(sent_as):
    """The keys are in another order than in the class, and the sender may have one more."""
    changes = {"final": Labels(tags=["urgent"]), "draft": Labels(owner="Ann")}
    sender = pydantic.create_model("Patch", changes=(sent_as, ...))
    patch = sender.model_construct(changes=changes | ({"archived": Labels()} if sent_as is MoreChanges else {}))
    received = codec_of(pydantic.create_model("Patch", changes=(Changes, ...))).decode(codec_of(sender).encode(patch))
    assert received.model_dump(exclude_unset=True)["changes"] == {
        "draft": {"owner": "Ann"},
        "final": {"tags": ["urgent"]},
    }


def test_models_in_typed_extras_keep_their_set_fields():
    class ByName(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, Labels]

    received = codec_of(ByName).decode(encode_value(ByName(draft=Labels(owner="Ann"))))
    assert received.model_dump(exclude_unset=True) == {"draft": {"owner": "Ann"}}


@pytest.mark.parametrize(("hint", "item"), [(Labels, Labels(owner="Ann")), (list[int], [1]), (bytes, b"\xfe")])
@pytest.mark.parametrize("constraint", [msgspec.Meta(), Field()])
def test_bytes_as_keys_arrive_unchanged(hint, item, constraint):
    sent = dict.fromkeys([b"a", b"", b"YQ==", b"\xff\xfb\x00"], item)
    assert codec_of(Annotated[dict[bytes, hint], constraint]).decode(encode_value(sent)) == sent


class Renamed(typing_extensions.TypedDict, total=False):
    order_id: Annotated[int, Field(serialization_alias="orderId")]


@pytest.mark.parametrize(
    ("hint", "field", "given", "readable"),
    [
        (dict[str | None, int], ..., {"x": {None: 1}}, {"x": {"None": 1}}),
        (dict[str | date, int], ..., {"x": {date(2026, 1, 1): 1}}, {"x": {"2026-01-01": 1}}),
        (Renamed, ..., {"x": {"order_id": 5}}, {"x": {}}),
        (int, Field(0, validation_alias=pydantic.AliasPath("outer", "x")), {"outer": {"x": 3}}, {}),
    ],
)
def test_model_that_would_be_read_back_differently_is_refused(hint, field, given, readable):
    """Only a receiver with the same type refuses it, because another type may be able to read it."""
    model = pydantic.create_model("Report", x=(hint, field))

    class Reports(palm.RegisteredServer):
        def alone(self, report: model) -> bool:
            return report == model(**readable)

        @palm.rpc
        def named(self, report: model, note: bytes) -> bool:
            return report == model(**readable)

        def plain(self, report: dict) -> int:
            return len(report)

        def returned(self, _) -> model:
            return model(**given)

    with simulate(Reports, name="reports") as sim:
        client = sim.client()
        for send in (
            lambda value: client.call("reports.alone", value, returns=bool),
            lambda value: client.call("reports.named", {"report": value, "note": b"a"}, returns=bool),
        ):
            assert send(model(**readable))
            with pytest.raises(palm.MessageFailed, match="cannot read a key back"):
                send(model(**given))
        assert client.call("reports.plain", model(**given), returns=int) == 1
        with pytest.raises(palm.MessageFailed, match="cannot read a key back"):
            client.call("reports.returned", b"", returns=model)


@pytest.mark.parametrize(
    ("hint", "given", "key"),
    [
        (dict[int | str, int], {1: 10, "1": 20}, "1"),
        (dict, {1: 0.5, "1": "0.5"}, "1"),
        (dict[Any, int], {True: 10, "true": 20}, "true"),
        (dict[str, Any], {"days": [{date(2026, 1, 1): 10, "2026-01-01": 20}]}, "2026-01-01"),
        (Any, {("a", "b"): 10, ("a,b",): 20}, "a,b"),
        (dict[tuple[str, str], int], {("a", "b,c"): 10, ("a,b", "c"): 20}, "a,b,c"),
    ],
)
@pytest.mark.parametrize("role", ["argument", "result", "value"])
def test_model_whose_keys_would_merge_is_not_sent(role, hint, given, key):
    model = pydantic.create_model("Report", x=(hint, ...))
    for encode in (encode_value, codec_of(model, role=role).encode):
        with pytest.raises((TypeError, ValueError), match=f"would become the same string, '{key}'"):
            encode(model(x=given))


def test_extra_does_not_overwrite_a_field():
    class User(BaseModel, extra="allow"):
        user_id: int = Field(serialization_alias="userId")

    assert codec_of(User).decode(encode_value(User(user_id=1, other=2))) == User(user_id=1, other=2)
    with pytest.raises((TypeError, ValueError), match="'userId'.*extra its own name"):
        encode_value(User(user_id=1, userId=2))


def test_model_with_extras_and_a_computed_field_can_be_passed_on():
    class Line(BaseModel, extra="allow"):
        count: int

        @pydantic.computed_field
        def double(self) -> int:
            return 2 * self.count

    received = codec_of(Line).decode(encode_value(Line(count=1)))
    received.count = 2
    assert json.loads(encode_value(received)) == {"count": 2, "double": 4}
    event = pydantic.create_model("Event", details=(dict[str, Any], ...))(details={"line": received})
    assert json.loads(encode_value(event)) == {"details": {"line": {"count": 2, "double": 4}}}


def test_model_with_typed_extras_and_a_computed_field_arrives():
    class Totals(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, int]

        @pydantic.computed_field
        def label(self) -> str:
            return "totals"

    assert codec_of(Totals).decode(encode_value(Totals(red=1))) == Totals(red=1)


def test_two_fields_may_share_a_key():
    class Row(BaseModel):
        id: int
        pk: int = Field(alias="id")
        details: dict[str, Any]

    assert codec_of(Row).decode(encode_value(Row(id=1, details={}))) == Row(id=1, details={})


class Sku(pydantic.RootModel[str], frozen=True):
    pass


class Level(enum.Enum):
    LOW = 1


class Post(BaseModel):
    name: str = Field(serialization_alias="title")
    slug: str = Field(serialization_alias="name")


class Alerts(BaseModel):
    worst: Level
    counts: dict[Level, int]


def model_with(hint, value):
    return pydantic.create_model("Report", x=(hint, ...))(x=value)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (Post(name="Hello", slug="hello"), "cannot read a key back"),
        (model_with(dict[Sku, int], {Sku("a"): 1}), "cannot read a key back"),
        (Alerts(worst=Level.LOW, counts={Level.LOW: 1}), "a key in JSON is always a string"),
        (model_with(dict[Level, int], {Level.LOW: 1}), "a key in JSON is always a string"),
        (model_with(dict[Literal[1, 2], int], {1: 1}), "a key in JSON is always a string"),
        (model_with(dict[tuple[int, str], int], {(1, "a"): 1}), "a key in JSON is always a string"),
    ],
)
def test_model_with_unreadable_keys_is_neither_received_nor_stored(sent, reason):
    with pytest.raises(BadPayload, match=reason):
        codec_of(type(sent)).decode(encode_value(sent))
    with pytest.raises((TypeError, ValueError), match=reason):
        codec_of(type(sent), role="state").encode(sent)


@pytest.mark.parametrize("default", [0, ...])
def test_model_that_is_not_validated_by_alias_arrives(default):
    class User(BaseModel, validate_by_alias=False, validate_by_name=True):
        user_id: int = Field(default, alias="userId")

    assert codec_of(User).decode(encode_value(User(user_id=7))).user_id == 7


@pytest.mark.parametrize(
    ("validator", "given"),
    [(lambda ids: list(set(ids)), [7, 15]), (lambda shares: [one / sum(shares) for one in shares], [1.0, 4.0, 1.0])],
)
def test_state_may_have_a_validator_that_changes_only_order_or_rounding(validator, given):
    state = model_with(Annotated[list[type(given[0])], AfterValidator(validator)], given)
    codec = codec_of(type(state), role="state")
    received = codec.decode(codec.encode(state))
    assert received != state and sorted(received.x) == pytest.approx(sorted(state.x))


def test_state_is_refused_if_its_validator_would_change_it_for_every_event():
    class Price(BaseModel):
        cents: Annotated[int, AfterValidator(lambda euros: 100 * euros)]

    class Visit(BaseModel):
        city: Annotated[str, AfterValidator(str.upper)]

    class Keeper(palm.KeyedServer):
        def key(self, event: int) -> str:
            return "all"

        def price(self, state: Price | None, event: int) -> tuple[Price, int]:
            return state or Price(cents=event), event

        def visit(self, state: Visit | None, event: int) -> tuple[Visit, Price]:
            state = state or Visit(city="")
            state.city += "x"  # the validator changes this once
            return state, Price(cents=len(state.city))

    with simulate(Keeper, name="keeper") as sim:
        [outcome] = sim.client().run("prices", [2], "keeper.price", max_failures=None).outcomes()
        assert "$.cents has been through its validator" in str(outcome.error)
        outcomes = sim.client().run("visits", [0, 0], "keeper.visit", returns=dict, max_failures=None).outcomes()
        assert [list(outcome.results) for outcome in outcomes] == [[{"cents": 100}], [{"cents": 200}]]


@pytest.mark.parametrize("option", ["populate_by_name", "validate_by_name"])
def test_field_with_an_alias_path_and_a_generated_alias_is_read_by_name(option):
    class Hook(BaseModel, alias_generator=str.upper, **{option: True}):
        city: str = Field("", validation_alias=pydantic.AliasPath("address", "city"))

    assert codec_of(Hook).decode(encode_value(Hook(address={"city": "Vigo"}))).city == "Vigo"


def test_reduce_function_cannot_return_a_state_that_it_would_read_back_differently():
    class Counts(BaseModel):
        by_city: dict[str | None, int]

    class Census(palm.ReduceServer):
        def merge(self, left: Counts, right: Counts) -> Counts:
            cities = [*left.by_city.items(), *right.by_city.items()]
            return Counts(by_city={city or None: count for city, count in cities})

    def counts_of(client, *cities):
        return list(client.map([Counts(by_city={city: 1}) for city in cities], "census.merge", returns=Counts))

    with simulate(Census, name="census") as sim:
        assert counts_of(sim.client(), "Vigo", "Lugo") == [Counts(by_city={"Vigo": 1, "Lugo": 1})]
        with pytest.raises(palm.PalmError, match="cannot read a key back"):
            counts_of(sim.client(), "Vigo", "")


def test_only_a_type_that_would_lose_the_key_refuses_it():
    class Hook(BaseModel):
        city: str = Field("", validation_alias=pydantic.AliasPath("address", "city"))

    class ByName(Hook, populate_by_name=True):
        pass

    class Row(BaseModel):
        city: str
        token: pydantic.SecretStr | None = None
        counts: dict[str | None, int] = {}

    payload = encode_value(Hook(address={"city": "Vigo"}))
    assert [codec_of(kind).decode(payload).city for kind in (ByName, Row)] == ["Vigo", "Vigo"]


def test_models_that_can_be_read_back_are_not_refused():
    class Login(typing_extensions.TypedDict):
        user: str
        password: typing_extensions.NotRequired[Annotated[str, Field(exclude=True)]]

    class Report(BaseModel, populate_by_name=True, extra="forbid"):
        login: Login = Field(validation_alias="in", serialization_alias="out")
        total: int = Field(0, validation_alias=pydantic.AliasPath("outer", "total"))
        name: str = Field("", validation_alias=pydantic.AliasChoices(pydantic.AliasPath("user", "name"), "name"))
        counts: dict[int | str, int]
        notes: dict[str, Any]

    sent = Report(
        total=3,
        name="Ann",
        login={"user": "ann", "password": "x"},
        counts={1: 2},
        notes={"days": {date(2026, 1, 1): 1}},
    )
    received = codec_of(Report).decode(encode_value(sent))
    assert (received.total, received.name, received.counts) == (3, "Ann", {"1": 2})
    assert received.login == {"user": "ann"}
