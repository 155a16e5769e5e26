"""Whichever request to S3 or a web server fails, a job has its complete result or raises `ConnectorError`."""

import glob
import json
import logging
import os
import shutil
import threading
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import boto3
import pytest
from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

from palm import Client, ConnectorError, Files
from palm.errors import BadRequest, JobChanged
from tests.connectors.test_reading_files import read
from tests.support.examples import ALL

buckets = count()


class Service:
    """A WSGI application that answers with the status that `refusal(request)` returns, if any."""

    def __init__(self, application):
        self.application = application
        self.refusal = lambda request: None

    def __call__(self, environ, respond):
        request = Request(environ, shallow=True)
        if status := self.refusal(request):
            body = "<Error><Code>AccessDenied</Code><Message>planted</Message></Error>"
            return Response(body, status)(environ, respond)
        return self.application(environ, respond)

    def fail_request(self, number, status, *, stays_down=False):
        """Returns a list that gets the request once it has failed."""
        numbers, failed = count(), []

        def refusal(request):
            if next(numbers) == number or failed and stays_down:
                failed.append(request)
                return status
            return None

        self.refusal = refusal
        return failed


@contextmanager
def serving(application):
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, application, threaded=True)
    threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()


class Store(Service):
    def __init__(self, application, direct_url):
        super().__init__(application)
        self.admin = boto3.client(
            "s3", "us-east-1", endpoint_url=direct_url, aws_access_key_id="a", aws_secret_access_key="b"
        )
        self.url = self.bucket = ""

    def files(self, path, **arguments):
        options = {
            "key": "a",
            "secret": "b",
            "endpoint_url": self.url,
            "config_kwargs": {"retries": {"max_attempts": 0}},
        }
        return Files(f"s3://{self.bucket}/{path}", storage_options=options, **arguments)

    def put(self, key, content):
        self.admin.put_object(Bucket=self.bucket, Key=key, Body=content)

    def contents(self, prefix):
        keys = [one["Key"] for one in self.admin.list_objects_v2(Bucket=self.bucket, Prefix=prefix).get("Contents", [])]
        return {key: self.admin.get_object(Bucket=self.bucket, Key=key)["Body"].read() for key in keys}


@pytest.fixture(scope="module")
def running_store():
    moto = create_backend_app("s3")
    with serving(moto) as direct_url, serving(store := Store(moto, direct_url)) as store.url:
        yield store


@pytest.fixture
def s3(running_store):
    running_store.bucket, running_store.refusal = f"shop-{next(buckets)}", lambda request: None
    running_store.admin.create_bucket(Bucket=running_store.bucket)
    for day in (1, 2):
        running_store.put(f"team/in/day{day}/sales.jsonl", b'{"day":%d}\n' % day)
    return running_store


@pytest.fixture
def client(letters, tmp_path):
    with Client(letters.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as new_client:
        yield new_client


@pytest.mark.parametrize(
    ("source", "sink"),
    [("team/in/*/*.jsonl", "all.jsonl"), *[("team/in", "{id}.jsonl"), ("team/in/d*/**", "all.jsonl")] * ALL],
)
def test_each_request_of_a_job_fails_in_turn(s3, client, source, sink):
    """CI fails every seventh request, and `nox -s whole` each one."""
    for number in count(0, 1 if ALL else 7):
        failed, folder = s3.fail_request(number, 403), f"team/out [{number}]/"
        for _ in range(2):
            try:
                client.run(
                    str(number), s3.files(source), "letters.echo", into=s3.files(folder + sink), max_failures=None
                )
                break
            except ConnectorError as error:
                assert "planted" in str(error) or "Forbidden" in str(error) or "AccessDenied" in str(error)
        s3.refusal = lambda request: None
        written = s3.contents(folder)
        assert sorted(b"".join(written.values()).split()) == [b'{"day":1}', b'{"day":2}'], (failed, written)
        assert client.named_jobs.info(str(number)).state == "finished" and not any("/." in key for key in written)
        if not failed:
            break
    assert number > 20


def test_credentials_that_expire_at_any_request_are_named(s3, client):
    """S3 answers an expired token with status 400, and the response to a HEAD request has no body that says why."""
    for number in count(0, 1 if ALL else 9):
        failed = s3.fail_request(number, 400, stays_down=True)
        try:
            client.run(
                str(number),
                s3.files("team/in/day1"),
                "letters.echo",
                into=s3.files(f"out/{number}.jsonl"),
                max_failures=None,
            )
        except ConnectorError as error:
            assert "planted" in str(error), failed[0]
        if not failed:
            break
    assert number > 20


@pytest.mark.short
def test_credentials_for_one_prefix_are_enough(s3, client):
    def outside_the_prefix(request):
        key = request.path.removeprefix(f"/{s3.bucket}").lstrip("/")
        is_missing = request.method == "HEAD" and key not in s3.contents(key)  # S3 hides whether the object exists
        return 403 if is_missing or not (key or request.args.get("prefix", "")).startswith("team/") else None

    s3.refusal = outside_the_prefix
    client.run("job", s3.files("team/"), "letters.echo", into=s3.files("team/out.csv"))
    assert sorted(s3.contents("team/out")["team/out.csv"].split()) == [b"1", b"2", b"day"]


@pytest.mark.parametrize(
    ("old", "new", "warnings"),
    [
        ("{id}.jsonl", "{id}.jsonl", 1),
        ("{id}/a.jsonl", "{id}/a.jsonl", 1),
        ("a-{id}.jsonl", "b-{id}.jsonl", 0),
    ],
)
def test_the_files_of_other_jobs_cost_few_requests(s3, client, monkeypatch, caplog, old, new, warnings):
    monkeypatch.setenv("MOTO_S3_DEFAULT_MAX_KEYS", "2")
    for number in range(80):
        s3.put("out/" + old.format(id=f"abcdef12-{359_000_000_000 + number}"), b"1\n")
    monkeypatch.setattr("palm.connectors.files.sink.folder_layout._SAMPLE_NAMES", 2)
    requests = []
    s3.refusal = requests.append
    client.run("job", [b"1"], "letters.echo", into=s3.files(f"out/{new}"))
    assert len(requests) < 30
    assert caplog.text.count("has files of another job") == warnings


def test_a_missing_bucket_is_not_created(s3, client):
    s3.bucket = "shoop"
    with pytest.raises(BadRequest, match="the bucket 'shoop' does not exist"):
        client.run("job", [b"1"], "letters.echo", into=s3.files("out.txt"))
    assert "shoop" not in str(s3.admin.list_buckets())


def test_a_missing_bucket_does_not_finish_a_source(s3, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 1)
    _, position = read(s3.files("team/in"), batches=1)
    s3.bucket = "shoop"
    for start in (None, position):
        with pytest.raises(ConnectorError, match="the bucket 'shoop' does not exist"):
            read(s3.files("team/in"), start)


@pytest.mark.sample("a[12]", "a::b")
@pytest.mark.parametrize("name", ["a[12]", "a*", "a?", "a::b", "::"])
def test_an_output_path_is_taken_literally(s3, client, tmp_path, name):
    s3.put("out/a", b"kept")
    (tmp_path / "a").write_text("kept")
    path = tmp_path / name / "all.txt"
    client.run("job", [b"1"], "letters.echo", into=[s3.files(f"out/{name}/all.txt"), Files(path)])
    assert s3.contents("out/") == {"out/a": b"kept", f"out/{name}/all.txt": b"1\n"}
    assert ((tmp_path / "a").read_text(), path.read_text()) == ("kept", "1\n")
    assert read(Files(path))[0] == read(s3.files(f"out/{name}/all.txt"))[0] == [b"1"]


@pytest.mark.parametrize("pattern", ["team/in", "team/in/", "team/*/*/*", "team/**/*.jsonl", "team/in/day?/s*"])
def test_a_listing_is_current_and_has_no_folder_markers(s3, pattern):
    assert len(read(s3.files(pattern))[0]) == 2
    for key in ("team/in/", "team/in/day3/", "team/in/day3", "team/in/day3/_SUCCESS"):
        s3.put(key, b"")
    s3.put("team/in/day1/sales.jsonl", b'{"day":0}\n{"day":1}\n')
    s3.put("team/in/day3/sales.jsonl", b'{"day":3}\n')
    assert [json.loads(row)["day"] for row in read(s3.files(pattern))[0]] == [0, 1, 2, 3]


def test_a_recursive_wildcard_reads_keys_with_repeated_slashes(s3):
    keys = sorted(f"in/{folder}{end}x.txt" for folder in ("", "a/", "a//b/") for end in ("", "/"))
    for key in keys:
        s3.put(key, key.encode())
    starts = {"in": "in/", "in/**/*.txt": "in/", "i?/**/x*": "in/", "*/a/**/*": "in/a/", "in/a//**/*": "in/a//"}
    for pattern, start in starts.items():
        assert read(s3.files(pattern))[0] == [key.encode() for key in keys if key.startswith(start)], pattern
    assert read(s3.files("in//*.txt"))[0] == [b"in//x.txt"]


def test_an_object_that_is_replaced_within_a_second_is_not_mixed_with_its_successor(s3, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 1)
    monkeypatch.setattr("palm.connectors.files.storage.locations._TIME_FIELDS", ())
    s3.put("live.txt", b"a\na\n")
    _, position = read(s3.files("live.txt"), batches=1)
    s3.put("live.txt", b"b\nb\n")
    with pytest.raises(JobChanged):
        read(s3.files("live.txt"), position)


@Request.application
def numbers_file(request):
    return Response(b"1\n2\n3\n").make_conditional(request, accept_ranges=True, complete_length=6)


@pytest.mark.parametrize("stays_down", [False, True])
def test_a_web_server_that_fails_has_not_removed_its_file(stays_down, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 1)
    with serving(service := Service(numbers_file)) as url:
        files = Files(f"{url}/numbers.txt?signature=secret")
        _, position = read(files, batches=1)
        for number in count():
            failed = service.fail_request(number, 503, stays_down=stays_down)
            try:
                assert read(files, position)[0] == [b"2", b"3"]
            except ConnectorError as error:
                assert "503" in str(error) and "secret" not in str(error)
            if not failed:
                break


def test_a_local_folder_that_cannot_be_listed_is_not_skipped(tmp_path, monkeypatch):
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.txt").write_text(name)

    def scandir(path, scandir=os.scandir):  # root could list the folder whatever its mode
        if str(path).rstrip("/").endswith("/b"):
            raise PermissionError("planted")
        return scandir(path)

    monkeypatch.setattr(os, "scandir", scandir)
    with pytest.raises(ConnectorError, match="planted"):
        read(Files(tmp_path))


@pytest.fixture
def days(tmp_path):
    """The files in/day1/a/1.txt and in/day2/a/2.txt."""
    for day in "12":
        (tmp_path / f"in/day{day}/a").mkdir(parents=True)
        (tmp_path / f"in/day{day}/a/{day}.txt").write_text(day)
    return tmp_path / "in"


@pytest.mark.parametrize("pattern", ["*/*/*.txt", "day?/a/*", "*/a/2.txt", "day2/*/*"])
@pytest.mark.parametrize("linked", ["day2", "day2/a", "day2/a/2.txt"])
def test_a_wildcard_follows_a_link_and_reports_a_broken_one(days, linked, pattern):
    target = (days / linked).rename(days.parent / "volume")
    (days / linked).symlink_to(target)
    expected = [Path(name).read_bytes() for name in sorted(glob.glob(f"{days}/{pattern}"))]
    assert read(Files(days / pattern))[0] == expected and b"2" in expected
    target.rename(days.parent / "unmounted")
    with pytest.raises(ConnectorError, match="does not exist"):
        read(Files(days / pattern))


def test_a_recursive_wildcard_warns_of_a_linked_folder_and_reads_nothing_twice(days, caplog):
    (days / "latest").symlink_to("day2")
    (days / "day1/up").symlink_to("..")
    assert read(Files(days))[0] == [b"1", b"2"]
    assert "in/latest" in caplog.text and "day1/up" in caplog.text


@pytest.mark.parametrize("pattern", ["", "*/*/*.txt", "**/*.txt"])
def test_a_missing_directory_does_not_finish_a_source(days, pattern, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 1)
    _, position = read(Files(days / pattern), batches=1)
    unmounted = days.rename(days.parent / "unmounted")
    with pytest.raises(ConnectorError, match="does not exist"):
        read(Files(days / pattern), position)
    (days / "out/.palm-scratch").mkdir(parents=True)  # a mount point, in which the job's sink has been opened
    with pytest.raises(ConnectorError, match="the directory is now empty"):
        read(Files(days / pattern), position)
    (days / "_SUCCESS").touch()
    assert b"2" not in read(Files(days / pattern), position)[0]
    shutil.rmtree(days)
    unmounted.rename(days)
    assert read(Files(days / pattern), position)[0] == [b"2"]


def test_a_directory_may_be_emptied_once_all_its_files_are_read(days):
    _, position = read(Files(days))
    for day in days.iterdir():
        shutil.rmtree(day)
    assert read(Files(days), position)[0] == []
