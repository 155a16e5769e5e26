"""A small job on S3 spends its time on round trips and on parsing listings, so it must have few of either."""

from __future__ import annotations

import threading
from unittest import mock

import pytest
from aiobotocore.session import AioSession
from botocore import utils
from fsspec.config import conf

from palm import ConnectorError, Files
from palm.connectors.files.connector import FilesInternals
from palm.connectors.files.storage import locations
from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.s3_session import MIN_EXPECT_BYTES, _parse_timestamp
from palm.direct.worker.storage import InputLocation
from tests.connectors.test_failing_requests import client, running_store, s3
from tests.connectors.test_reading_files import read

__all__ = ["client", "running_store", "s3"]  # fixtures


@pytest.mark.parametrize(("source", "in_turn"), [("in/*.jsonl", 10), ("in/**/*.jsonl", 10), ("in", 11)])
def test_job_of_two_files_asks_nothing_twice_and_overlaps_requests(s3, client, source, in_turn):
    """The store answers the two downloads only once both have arrived."""
    for number in range(2):
        s3.put(f"in/{number}.jsonl", b'{"id":%d}\n' % number)
    requests, downloads = [], threading.Barrier(2, timeout=30)

    def observe(request):
        requests.append((request.method, request.full_path))
        if request.method == "GET" and request.path.endswith(".jsonl"):
            downloads.wait()

    s3.refusal = observe
    run = client.run("job", s3.files(source), "letters.echo", into=s3.files("out/{id}.jsonl"))

    assert run.ledger.delivered == 2 and not downloads.broken
    assert len(set(requests)) == len(requests) <= in_turn + 1, requests


def test_refused_job_writes_nothing_and_still_warns_in_its_next_run(s3, client, caplog):
    def run(name):
        client.run(name, s3.files("team/in"), "letters.echo", into=s3.files("out/{id}.jsonl"))

    run("first")
    client.named_jobs.delete("first")  # PALM can then only warn about repeated input
    before = s3.contents("")
    s3.refusal = lambda request: request.method == "PUT" and 403
    with pytest.raises(ConnectorError):
        run("second")
    assert s3.contents("") == before and "another job" not in caplog.text
    s3.refusal = lambda request: None
    run("second")
    assert "another job" in caplog.text


@pytest.mark.parametrize("path", ["in [1]/a[1].txt", "in [1]/*]*", "in [1]", "in ?1?/*"])
def test_name_that_looks_like_a_glob_is_still_found(s3, path):
    s3.put("in [1]/a[1].txt", b"literal")
    s3.put("in 1/a1.txt", b"matched")
    assert read(s3.files(path, format="whole"))[0] == [b"literal"]


def test_only_a_large_upload_waits_for_the_store_and_no_other_header_differs(s3):
    location = s3.files("out/{id}")._locate(is_output=True)
    contents = {"small": bytes(MIN_EXPECT_BYTES - 1), "large": bytes(MIN_EXPECT_BYTES)}
    headers = []
    s3.refusal = lambda request: headers.append(set(request.headers.keys()))

    for name, content in contents.items():
        with location.create(name) as file:
            file.write(content)

    small, large = headers
    assert large - small == {"Expect"}
    assert s3.contents("out/") == {f"out/{name}": content for name, content in contents.items()}


def test_worker_sends_one_request_before_any_overlap(s3, monkeypatch):
    """An older s3fs would load the credentials for each, and a `source_profile` then raises InfiniteLoopConfigError."""
    monkeypatch.setitem(conf, "s3", {"key": s3.bucket, "secret": "b", "endpoint_url": s3.url})
    path = f"{s3.bucket}/team/*"
    with mock.patch.object(locations, "may_have_objects", wraps=locations.may_have_objects) as request:
        for _ in range(2):
            InputLocation(f"s3://{path}", BlockCache(1), {path: False})
            assert request.call_count == 1


def test_source_with_a_session_that_a_sink_may_share_is_not_listed_early(s3):
    options = {"key": "a", "secret": "b", "endpoint_url": s3.url, "session": AioSession()}
    source = FilesInternals(Files(f"s3://{s3.bucket}/team", storage_options=options))
    assert source.start_listing([]) == source.list_input


@pytest.mark.parametrize("has_own_session", [False, True])
def test_only_the_session_of_a_user_keeps_the_slow_date_parser(s3, has_own_session, monkeypatch):
    options = {"key": "a", "secret": "b", "endpoint_url": s3.url}
    if has_own_session:
        options["session"] = AioSession()
    expected = [entry["LastModified"].timestamp() for entry in s3.admin.list_objects_v2(Bucket=s3.bucket)["Contents"]]
    threads, parse = [], utils.dateutil.parser.parse

    def observed(text, **options):
        threads.append(threading.current_thread().name)  # the store's threads parse dates too
        return parse(text, **options)

    monkeypatch.setattr("dateutil.parser.parse", observed)

    files = Location(f"s3://{s3.bucket}/team/**", options).matches()

    assert [file.changed_at for file in files] == expected
    assert ("fsspecIO" in threads) == has_own_session


@pytest.mark.parametrize(
    "value", ["2024-02-29T12:00:00.123456789Z", "2024-2-9T1:00:00Z", "Thu, 29 Feb 2024 12:00:00 GMT", "20240229", 1.5]
)
def test_dates_are_those_of_botocore(value):
    assert _parse_timestamp(value) == utils.parse_timestamp(value)
