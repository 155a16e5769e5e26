"""Both kinds of job write to a distant bucket exactly once, with few requests, most of which overlap."""

from __future__ import annotations

import csv
import gzip
import io
import json
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import pyarrow.parquet
import pytest

import palm
from palm import ConnectorError, Files
from palm.connectors.files.storage import s3_requests, upload_buffer
from palm.connectors.files.storage.concurrency import MAX_REQUESTS
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.many_files import find_missing, remove_all, rename_all
from palm.direct.worker.attempt_files import AttemptFiles, NewFile
from palm.testing import Simulation
from tests.connectors.test_failing_requests import running_store, s3  # noqa: F401  # fixtures
from tests.direct.buckets import ROOT, ConnectionLost, Store, in_turn, object_store
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

FILES = 64
REPLACE_DAYS = {"partition_by": "day", "replace": True}
both_kinds = pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])


class Rows(palm.RegisteredServer):
    def copy(self, row: dict) -> dict:
        return row


class Lake:
    """Runs jobs from a local file into the folder `out` of the bucket."""

    def __init__(self, sim: Simulation, store: Store, **serve_options) -> None:
        sim.serve(Rows, name="rows", allow_files=[sim.folder, ROOT], **serve_options)
        self.sim, self.store, self.client = sim, store, sim.client()

    def load(self, name, rows, file, *, direct=False, **options) -> None:
        source = self.sim.folder / f"{name}.jsonl"
        if not source.exists():
            source.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        self.store.requests.clear()
        self.client.run(
            name,
            Files(source),
            "rows.copy",
            into=Files(f"{ROOT}/out/{file}", **options),
            direct=direct,
            max_failures=None,
        )

    def numbers(self) -> list:
        """Return the column `n` of the visible files."""
        visible = [(path, content) for path, content in self.store.objects.items() if "/." not in path]
        return sorted(number for path, content in visible for number in numbers_in(path, content))

    def requests_of_client(self) -> list:
        return [request for request in self.store.requests if not request.process.startswith("rows")]


def numbers_in(path: str, content: bytes) -> list:
    if path.endswith(".gz"):
        content = gzip.decompress(content)
    if ".parquet" in path:
        return pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content)).read(use_threads=False)["n"].to_pylist()
    if ".csv" in path:
        return [float(row["n"]) for row in csv.DictReader(io.StringIO(content.decode()))]
    return [json.loads(line)["n"] for line in content.splitlines()]


def days(numbers, offset: float = 0) -> list[dict]:
    return [{"day": 1000 + number, "n": number + offset} for number in numbers]


@pytest.fixture
def store():
    with object_store() as opened:
        yield opened


@pytest.fixture
def lake(sim, store) -> Lake:
    store.delay_s = lambda: 0.015
    return Lake(sim, store)


@pytest.fixture
def location(store) -> Location:
    return Location(f"{ROOT}/out/{{id}}", {}, is_output=True)


# -- exactly once ------------------------------------------------------------------------------------------------------


@pytest.mark.reaches("a crash while publishing", "a failed run")
@both_kinds
@random_examples(12)
def test_output_is_exact_whatever_the_server_and_the_faults(direct, seed):
    rng = Random(seed)
    is_replacing = rng.random() < 0.6
    if is_replacing:
        file, options = rng.choice(["{id}.jsonl", "{id}.csv", "{id}.parquet", "{id}.parquet.gz"]), REPLACE_DAYS
    else:
        file, options = rng.choice([("{id}", {}), ("{id}.gz", {}), ("{id}.csv", {"partition_by": "day"})])
    with pytest.MonkeyPatch.context() as patch, object_store() as store, Simulation(seed=seed) as sim:
        patch.setattr(s3_requests, "MAX_KEYS", rng.choice([4, 1000]))
        patch.setattr(upload_buffer, "MAX_BUFFER_BYTES", rng.choice([10, 1 << 20, 1 << 20]))
        lake = Lake(sim, store, instances=2)
        if is_replacing:
            lake.load("old", days(range(8), 0.5), file, **options)
        old = lake.numbers()
        expected = [*old[:2], *range(2, 12)]
        store.make_distant(rng)
        store.vary_server(rng)
        changes, faults = count(), {rng.randrange(45): rng.choice(["crash", "error"]) for _ in range(4)}

        def inject(request):
            if request.operation not in ("write", "copy", "delete"):
                return
            fault = faults.get(next(changes))
            if fault == "error":
                raise ConnectionLost("planted")
            if fault == "crash":
                sim.at(sim.now, lambda: sim.crash("client"))
                if "/." not in request.name:
                    reach("a crash while publishing")

        store.on_request = inject
        for _ in faults:
            try:
                lake.load("new", days(range(2, 12)), file, direct=direct, **options)
                break
            except ConnectorError as error:
                reach("a failed run")
                assert "planted" in str(error)
            # Limit in docs/file-jobs.md: "Readers can see both versions in between, and after a crash until
            # the next run."
            assert set(lake.numbers()) >= set(old) or set(lake.numbers()) >= set(expected)
        else:
            lake.load("new", days(range(2, 12)), file, direct=direct, **options)
        faults.clear()
        sim.run(30)  # the attempts of earlier runs end
        assert lake.numbers() == expected
        assert not [path for path in store.objects if "/." in path]


@pytest.mark.parametrize("suffix", ["", ".gz", ".bz2", ".xz", ".zip"])
@pytest.mark.parametrize("buffer_bytes", [0, 150, 1000])
def test_object_appears_whole_or_not_at_all(store, location, monkeypatch, suffix, buffer_bytes):
    monkeypatch.setattr(upload_buffer, "MAX_BUFFER_BYTES", buffer_bytes)
    name, piece = f"a{suffix}", Random(0).randbytes(100)
    with location.open_for_writing(name, ".hidden", compress_as=name) as file:
        file.writelines([piece, piece])
    with suppress(KeyError), location.open_for_writing(name, ".hidden", compress_as=name) as file:
        file.writelines([piece] * 3)
        raise KeyError
    with location.open_for_reading(name) as file:
        assert file.read() == 2 * piece
    assert list(store.objects) == [f"shop/out/{name}"]


@pytest.mark.parametrize(("fault", "max_repeated"), [(ConnectionLost, 0), (SystemExit, MAX_REQUESTS)])
def test_only_a_crash_publishes_files_again_and_only_one_batch(store, location, fault, max_repeated):
    names = {f".hidden/{number}": str(number) for number in range(100)}
    for name in names:
        store.put(f"out/{name}", b"")

    def interrupt(request):
        if request.name == "out/80":
            raise fault

    store.on_request = interrupt
    with pytest.raises(fault):
        rename_all(location, names)
    consumed = {path: store.objects.pop(path) for path in list(store.objects) if "/." not in path}
    store.on_request = lambda request: None
    rename_all(location, names)
    assert len(consumed.keys() | store.objects.keys()) == len(names)
    assert len(consumed.keys() & store.objects.keys()) <= max_repeated


def test_worker_removes_its_uploads_if_the_job_has_ended_meanwhile(store, location):
    store.put("out/.hidden/opened", b"")
    files = AttemptFiles(location, ".hidden")
    store.on_request = lambda request: request.operation == "write" and store.objects.pop("shop/out/.hidden/opened", 0)
    with pytest.raises(FileNotFoundError):
        files.create([NewFile(files.new_name(), lambda file: file.write(b"late"), "") for _ in range(5)])
    assert not store.objects


# -- permissions and archives ------------------------------------------------------------------------------------------


def test_key_that_a_bulk_delete_skips_is_reported(store, location):
    for name in "abc":
        store.put(f"out/{name}", b"")
    store.undeletable = {"shop/out/b"}
    with pytest.raises(PermissionError, match="out/b"):
        remove_all(location, list("abc"))


def test_file_that_may_not_be_copied_is_not_taken_for_missing(store, location):
    for name in "ab":
        store.put(f"out/{name}", b"")
    store.archived = {"shop/out/b": "GLACIER"}
    with pytest.raises(PermissionError):
        rename_all(location, {"a": "A", "b": "B", "c": "C"})
    assert "shop/out/b" in store.objects


@pytest.mark.parametrize("denied", ["write", "copy", "delete"])
def test_credentials_that_cannot_publish_fail_before_the_first_row(lake, store, denied):
    def deny(request):
        if request.operation == denied:
            raise PermissionError("denied")

    store.on_request = deny
    with pytest.raises(ConnectorError, match="denied"):
        lake.load("job", days([1]), "{id}.jsonl", **REPLACE_DAYS)
    assert lake.client.named_jobs.info("job").ledger.sent == 0


@pytest.mark.parametrize("file", ["{id}.parquet", "{id}.csv"])
@pytest.mark.parametrize("storage_class", ["GLACIER", "INTELLIGENT_TIERING"])
def test_replacement_compares_with_the_first_partition_that_is_not_archived(lake, store, caplog, file, storage_class):
    lake.load("old", days(range(20), 0.5), file, **REPLACE_DAYS)
    store.archived = dict.fromkeys(sorted(store.objects)[:18], storage_class)
    lake.load("new", [{"day": 1000, "n": 0, "more": 1}], file, **REPLACE_DAYS)
    assert repr(lake.numbers()[:2]) == "[0.0, 1.5]"
    assert "more" in caplog.text
    reads = store.select("read", "out/day")
    assert in_turn(reads) <= 6
    assert len(reads) == 2 or storage_class != "GLACIER"


@pytest.mark.parametrize("file", ["{id}.parquet", "{id}.csv"])
def test_replacement_works_if_every_old_partition_is_archived(lake, store, caplog, file):
    lake.load("old", days(range(3), 0.5), file, **REPLACE_DAYS)
    store.archived = dict.fromkeys(store.objects, "DEEP_ARCHIVE")
    lake.load("new", days([2]), file, **REPLACE_DAYS)
    assert lake.numbers() == [0.5, 1.5, 2]
    assert ("are archived" in caplog.text) == file.endswith(".parquet")


# -- counts of requests ------------------------------------------------------------------------------------------------


@both_kinds
def test_whole_files_are_uploaded_several_at_once(lake, store, direct):
    lake.load("job", days(range(FILES)), "{id}", direct=direct)
    assert lake.numbers() == list(range(FILES))
    assert len(lake.requests_of_client()) <= FILES + 10
    assert len(store.requests) <= (1 + direct) * FILES + 15
    assert in_turn(store.select("write")) <= 8


@both_kinds
def test_uploads_overlap_even_if_each_result_fills_a_batch(sim, store, monkeypatch, direct):
    monkeypatch.setattr("palm.named_jobs.outbox.MAX_OUTPUT_BYTES", 1)
    monkeypatch.setattr("palm.direct.worker.outputs.MAX_OUTPUT_BYTES", 1)
    monkeypatch.setattr("palm.direct.worker.ranges.BLOCK_ROWS", 1)
    store.delay_s = lambda: 1
    Lake(sim, store, service_s=0.2).load("job", days(range(16)), "{id}", direct=direct)
    assert in_turn(store.select("write")) <= 5


@both_kinds
@pytest.mark.parametrize("kept_days", [0, 1])
def test_replacement_takes_a_copy_for_each_file_and_a_read_if_partitions_stay(lake, store, direct, kept_days):
    lake.load("old", days(range(FILES + kept_days)), "{id}.parquet", **REPLACE_DAYS)
    lake.load("new", days(range(FILES), 100), "{id}.parquet", direct=direct, **REPLACE_DAYS)
    assert lake.numbers() == [*[FILES] * kept_days, *range(100, 100 + FILES)]
    counts = Counter(request.operation for request in lake.requests_of_client())
    assert counts["copy"] == FILES + 1
    assert counts["read"] == kept_days * (FILES + 1)
    assert counts["delete"] == 3 + FILES // MAX_REQUESTS
    assert counts["list"] <= 12
    assert counts["head"] <= 8 + counts["read"]  # unlike s3fs, this store shows no ETag with a download


@pytest.mark.parametrize(("file", "limit"), [("{id}", 7), ("{id}.jsonl", 9), ("{id}.parquet", 10), ("all.csv", 20)])
def test_sink_starts_and_ends_in_few_round_trips(lake, store, file, limit):
    lake.load("job", days([1]), file)
    assert in_turn(store.requests) <= limit


@pytest.mark.parametrize("missing_error", [FileNotFoundError, PermissionError])
def test_repeated_publication_takes_one_request_for_each_file(store, location, missing_error):
    store.missing_error = missing_error
    names = {f".hidden/{number}": str(number) for number in range(FILES)}
    assert rename_all(location, names) == list(names)
    assert len(store.requests) == FILES + 1


def test_a_few_files_are_found_without_listing_a_large_folder(store, location):
    for number in range(5000):
        store.put(f"out/{number}", b"")
    assert find_missing(location, ["1", "999", "x"]) == ["x"]
    assert len(store.select("list")) == 1


def test_s3fs_moves_files_with_any_names_in_one_request_each(s3):  # noqa: F811  # the fixture
    location = s3.files("out [1]/{id}")._locate(is_output=True)
    names = ["a*", "a?", "a[b]", "a b+c", "a%2Fb", "a&<b>", "aé"]
    for name in [*names, "ab"]:
        s3.put(f"out [1]/{name}", name.encode())
    methods = Counter()
    s3.refusal = lambda request: methods.update([request.method])
    assert find_missing(location, [*names, "ac"]) == ["ac"]
    assert rename_all(location, {name: f"new/{name}" for name in names}) == []
    assert methods == {"GET": 1, "PUT": len(names), "POST": 1}
    assert s3.contents("out") == {"out [1]/ab": b"ab"} | {f"out [1]/new/{name}": name.encode() for name in names}
