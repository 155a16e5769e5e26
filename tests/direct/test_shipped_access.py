"""A shipped job gives its workers no other file of the client, and its client no file of a worker."""

from __future__ import annotations

import os
import zipfile
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from palm import BadRequest, ConnectorError
from palm.connectors.files.storage.locations import Location
from palm.direct.client.file_server import FileServer
from palm.direct.client.grant import Grant
from palm.direct.client.sender import SplitSender
from palm.direct.client.served_sink import ServedSink
from palm.direct.client.served_source import ServedSource
from palm.direct.messages import Answer, Place
from palm.direct.splits import FileRange, InputSplit, Slice, WrittenFile, WrittenTable, version_of
from palm.wire.monitoring import decode_monitoring, encode_large_message
from palm.wire.shipping import MAX_GROUP_OPERATIONS, MAX_PIECE_BYTES, FileCall, FileName, Group, Read, Stat, Write
from tests.connectors.direct_servers import Shop
from tests.direct.test_direct_jobs import write_orders
from tests.direct.test_shipped_jobs import bill, billed_ids

SCRATCH = ".palm-a-b"
NEW, TABLE, LINK, COMMITTED = (f"{digit * 24}.attempt" for digit in "1234")


def listed(path, name):
    info = Location(str(path), {}).file_info(path.name)
    return FileRange(0, os.fsencode(name), version_of(info), info.size)


def hidden(name):
    return FileName(0, f"{SCRATCH}/{name}".encode())


def contents_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


# -- the client's files ------------------------------------------------------------------------------------------------


@pytest.fixture
def grant(tmp_path):
    """The grant for `in/a.csv` and a table. An earlier answer has also named a link and an outside file as tables."""
    scratch = tmp_path / "out" / SCRATCH
    scratch.mkdir(parents=True)
    (tmp_path / "in").mkdir()
    for name in "in/a.csv", "in/b.csv", "secret", "out/old.csv":
        (tmp_path / name).write_text(name)
    for name in "opened", TABLE, COMMITTED:
        (scratch / name).write_text("hidden")
    for link in scratch / LINK, tmp_path / "in/link.csv":
        link.symlink_to(tmp_path / "secret")
    slices = [[Slice(name, 0, 6, b"")] for name in (TABLE, LINK, "../../secret")]
    request = SimpleNamespace(split=InputSplit([listed(tmp_path / "in/a.csv", "a.csv")]), slices=slices)
    sink = ServedSink(Location(f"{tmp_path}/out/{{id}}.csv", {}, is_output=True), SCRATCH)
    grant = Grant(request, ServedSource(Location(f"{tmp_path}/in", {})), [sink])
    yield grant
    grant.close()


def test_client_allows_only_the_operations_of_the_split(grant, tmp_path):
    folders = ["", "./", "../", "../in/", "%2e%2e/", f"{tmp_path}/", f"file://{tmp_path}/", f"zip://a::{tmp_path}/"]
    folders += [f"{SCRATCH}/", f"{SCRATCH}/../", f"{SCRATCH}/../../", f"../out/{SCRATCH}/", ".palm-c-d/"]
    names = ["", "a.csv", "a.csv\0", "b.csv", "*.csv", "link.csv", "secret", "old.csv", "opened", f"{NEW}\n"]
    paths = [folder + name for folder in folders for name in [*names, NEW, TABLE, LINK, COMMITTED]]
    files = [FileName(sink, path.encode()) for sink in (None, -1, 0, 1) for path in paths]
    operations = [one for file in files for one in (Stat(file), Write(file, 0, b"new", True), Read(file, 0, 9))]
    before = contents_of(tmp_path)

    allowed = [operation for operation in operations if not grant.perform(operation).error]

    source = FileName(None, b"a.csv")
    assert allowed == [Stat(source), Read(source, 0, 9), Write(hidden(NEW), 0, b"new", True), Read(hidden(TABLE), 0, 9)]
    assert contents_of(tmp_path) == before | {tmp_path / "out" / SCRATCH / NEW: b"new"}


def test_group_allows_only_what_its_operations_would_alone(grant):
    files = [FileName(None, name) for name in (b"b.csv", b"a.csv", b"../secret")]
    operations = [one for file in files for one in (Stat(file), Read(file, 0, 9))]
    results = grant.perform(Group(operations)).results
    alone = map(grant.perform, operations)
    assert [replace(result, read_ns=0) for result in results] == [replace(result, read_ns=0) for result in alone]
    assert [not result.error for result in results] == [False, False, True, True, False, False]


@pytest.mark.parametrize(
    ("operations", "is_valid"),
    [
        ([Read(hidden(TABLE), 0, MAX_PIECE_BYTES // 2)] * 2, True),
        ([Read(hidden(TABLE), 0, MAX_PIECE_BYTES // 2 + 1)] * 2, False),
        ([Stat(hidden(TABLE))] * (MAX_GROUP_OPERATIONS + 1), False),
        ([Write(hidden(NEW), 0, b"", True)], False),
        ([Group([])], False),
    ],
)
def test_group_cannot_make_the_client_hold_more_than_a_piece(operations, is_valid):
    _, body = encode_large_message(FileCall(b"token", 0, {"type": "group", "operations": operations}))
    assert (decode_monitoring(body) is not None) == is_valid


def test_listed_file_that_becomes_a_link_is_not_served(grant, tmp_path):
    (tmp_path / "in/link.csv").replace(tmp_path / "in/a.csv")
    result = grant.perform(Read(FileName(None, b"a.csv"), 0, 9))
    assert "has changed" in result.error and not result.data


def test_file_with_a_gap_cannot_be_committed_or_completed_later(grant):
    assert not grant.perform(Write(hidden(NEW), 3, b"end", True)).error
    grant.close()
    assert grant.perform(Write(hidden(NEW), 0, b"the", False)).error
    for name in NEW, COMMITTED:
        with pytest.raises(ConnectorError, match="has not arrived"):
            grant.sync(Answer(files=[WrittenFile(0, name, "id")]))


def test_every_file_of_an_answer_is_synced_before_its_directory(tmp_path, monkeypatch):
    sinks = []
    for folder in "first", "second":
        (tmp_path / folder / SCRATCH).mkdir(parents=True)
        (tmp_path / folder / SCRATCH / "opened").touch()
        sinks.append(ServedSink(Location(f"{tmp_path}/{folder}/{{id}}.csv", {}, is_output=True), SCRATCH))
    grant = Grant(SimpleNamespace(split=InputSplit(), slices=[]), ServedSource(Location(str(tmp_path), {})), sinks)
    names = [f"{digit * 24}.attempt" for digit in "123456"]
    files = [WrittenFile(index % 2, name, "id") for index, name in enumerate(names[:4])]
    table = WrittenTable("id", [Slice(name, 0, 3, b"") for name in names[4:]])
    for sink, name in zip([0, 1, 0, 1, 0, 0], names, strict=True):
        assert not grant.perform(Write(FileName(sink, f"{SCRATCH}/{name}".encode()), 0, b"new", True)).error
    synced = {sink.location: [] for sink in sinks}
    monkeypatch.setattr(Location, "sync", lambda location, name: synced[location].append(name.rpartition("/")[2]))

    grant.sync(Answer(files=files, tables=[table]))

    assert list(synced.values()) == [[names[0], names[2], *names[4:], SCRATCH], [names[1], names[3], SCRATCH]]


def change_requests(patch, change):
    offer = FileServer.offer
    patch.setattr(FileServer, "offer", lambda *arguments: change(offer(*arguments)))


def test_client_answers_only_a_worker_with_the_token_of_a_running_split(sim, monkeypatch):
    write_orders(sim.folder / "in.csv", 5)
    [worker], [stranger] = sim.serve(Shop, service_s=1), sim.serve(Shop, name="other")
    client, splits, answered = sim.client(), [], []
    client.call("other._ping", b"")
    reply = FileServer._reply

    def observed_reply(server, received, result):
        answered.append(received.call.number)
        reply(server, received, result)

    def ask(instance, number, token=None):
        splits.extend(worker.serving.monitor.file_receivers)
        peer, right_token = splits[0]
        assert instance.serving.has_caller(peer)
        call = FileCall(token or right_token, number, Read(FileName(None, b"in.csv"), 0, 9))
        instance.host.transport.send(peer, encode_large_message(call))

    monkeypatch.setattr(FileServer, "_reply", observed_reply)
    sim.at(sim.now + 2, lambda: [ask(worker, -1), ask(stranger, -2), ask(worker, -3, b"wrong")])
    bill(sim, client)
    ask(worker, -4)
    sim.run(1)
    assert [number for number in answered if number < 0] == [-1]


def test_request_has_no_secrets_of_its_urls(sim, monkeypatch):
    sent = []
    change_requests(monkeypatch, lambda request: sent.append(msgspec.msgpack.encode(request)) or request)
    request_for = SplitSender._request_for

    def with_secrets(*arguments):
        request, url = request_for(*arguments), "memory://ada:hunter2@files/a.csv?signature=hunter2"
        return replace(request, url=url, targets=[replace(target, url=url) for target in request.targets])

    monkeypatch.setattr(SplitSender, "_request_for", with_secrets)
    write_orders(sim.folder / "in.csv", 3)
    sim.serve(Shop)
    bill(sim)
    assert sent and b"hunter2" not in b"".join(sent)


# -- the worker's files ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("allows_files", [False, True])
@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("{own}/*.csv", "in.csv"),
        ("file://{own}/in.csv", "in.csv"),
        ("zip://*.csv::{own}/in.zip", "in.csv"),
        ("simplecache::{own}/in.csv", "in.csv"),
        ("memory://own/in.csv", "in.csv"),
        ("{own}/*.csv", "../own/in.csv"),
        ("{own}/*.csv", "{own}/in.csv"),
        ("{own}/*.csv", "link.csv"),
    ],
)
def test_no_name_in_a_split_leads_to_a_file_of_the_worker(sim, monkeypatch, url, name, allows_files):
    own = sim.folder / "own"
    url, name = url.format(own=own), name.format(own=own)
    write_orders(sim.folder / "in.csv", 3)
    write_orders(own / "in.csv", 9)
    (own / "link.csv").symlink_to(own / "in.csv")
    with zipfile.ZipFile(own / "in.zip", "w") as archive:
        archive.write(own / "in.csv", "in.csv")
    before, own_split, connected = contents_of(own), InputSplit([listed(own / "in.csv", name)]), []
    connect = Location._connect

    def observed_connect(location, url, *options):
        connected.append(url)
        connect(location, url, *options)

    def redirect(request):
        return replace(
            request,
            url=url,
            split=request.split if name == "in.csv" else own_split,
            targets=[replace(request.targets[0], url=url)],
            shipping=replace(request.shipping, source=Place(f"{own}/", "*"), sinks=[Place(f"{own}/", "{id}.jsonl")]),
        )

    monkeypatch.setattr(Location, "_connect", observed_connect)
    change_requests(monkeypatch, redirect)
    sim.serve(Shop, allow_files=[sim.folder, "memory://own"] if allows_files else [])
    with nullcontext() if name == "in.csv" else pytest.raises(ConnectorError, match="not a file of this split"):
        bill(sim)
    assert billed_ids(sim) == ([0, 1, 2] if name == "in.csv" else [])
    assert connected and url not in connected
    assert contents_of(own) == before


def test_shipped_split_without_a_token_does_not_become_a_direct_one(sim, monkeypatch):
    write_orders(sim.folder / "in.csv", 3)
    change_requests(monkeypatch, lambda request: replace(request, shipping=msgspec.UNSET))
    sim.serve(Shop, allow_files=[sim.folder])
    with pytest.raises(BadRequest, match="from the client"):
        bill(sim)
    assert sim.count("handling") == 0


def test_split_that_imitates_another_job_gets_nothing_from_the_cache(sim, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.storage.read_ahead.SMALL_FILE_BYTES", 0)  # those leave the cache at once
    source, requests = write_orders(sim.folder / "in.csv", 3), []

    def imitate_first(request):
        requests.append(request)
        first = requests[0]
        return replace(request, prefix=first.prefix)

    change_requests(monkeypatch, imitate_first)
    [worker] = sim.serve(Shop)
    sim.client().run("first", source, "shop.bill", direct="shipped")
    assert worker.serving.invoker.queues["_shipped"].worker.cache
    other = (sim.folder / "in.csv").read_bytes().replace(b"\n0,", b"\n7,")
    monkeypatch.setattr(ServedSource, "read", lambda source, file, start, size: other[start : start + size])
    bill(sim)
    assert billed_ids(sim) == [1, 2, 7]
