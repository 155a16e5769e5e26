"""How many times a direct job on two workers downloads its input from S3. The bytes are counted at a moto server.

Each input has about 110 MB, except the 200 small files. A large CSV file must also be scanned for the places where it
can be cut, and once more if it has a number such as 1.125, whose point could separate thousands.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple

import boto3
import duckdb
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server

import palm
from bench.files.file_jobs import SMOKE_ROWS, bounded
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure
from bench.harness.processes import Fleet, journal_folder

BUCKET = "shop"


class Input(NamedTuple):
    suffix: str
    limit: float
    """The target, in multiples of the input's size."""
    rows: int = 200_000
    files: int = 1
    price: str = "1.5"


INPUTS = {
    "parquet": Input("parquet", 1.5),
    "jsonl": Input("jsonl", 1.5),
    "small_files": Input("csv", 1.5, rows=20_000, files=200),
    "csv": Input("csv", 2.2),
    "csv_ambiguous": Input("csv", 3.2, price="1.125"),
}


@dataclass
class Review:
    id: int
    price: float
    text: str


@dataclass
class Length:
    id: int
    characters: int


class Reviews(palm.RegisteredServer):
    def measure(self, review: Review) -> Length:
        return Length(review.id, len(review.text))


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with journal_folder() as root, _serving() as store, Fleet() as fleet:
        workers = Workers(fleet, f"{__name__}:Reviews", root, f"s3://{BUCKET}/", **store.environment)
        for name, case in INPUTS.items():
            if smoke:
                case = case._replace(rows=SMOKE_ROWS, files=min(case.files, 4))
            size = store.upload(_write(case, Path(root, "in")), name)
            source = {"path": f"s3://{BUCKET}/{name}/*.{case.suffix}", "storage_options": store.options}
            next_job = workers.start_client("measure", source, {"path": f"{root}/out/{{id}}.parquet"}, direct=True)
            multiples = []
            for _ in range(rounds):
                clear(Path(root, "out"))
                store.response_sizes.clear()
                next_job()
                multiples.append(sum(store.response_sizes) / size)
                _check(case, Path(root, "out"))
            yield bounded(f"direct_reads_{name}", "times the input", {"PALM": multiples}, "at most", case.limit)


def _write(case: Input, folder: Path) -> list[Path]:
    clear(folder)
    text = " || ".join(f"sha256((id * 8 + {part})::VARCHAR)" for part in range(8))
    paths = [folder / f"{number}.{case.suffix}" for number in range(case.files)]
    with duckdb.connect() as database:
        for number, path in enumerate(paths):
            ids = f"range({number}, {case.rows}, {case.files}) AS ids(id)"
            options = "(ROW_GROUP_SIZE 10_000)" if case.suffix == "parquet" else ""
            database.sql(
                f"COPY (SELECT id, {case.price}::DOUBLE AS price, {text} AS text FROM {ids}) TO '{path}' {options}"
            )
    return paths


def _check(case: Input, out: Path) -> None:
    with duckdb.connect() as database:
        found = database.sql(f"SELECT count(*), count(DISTINCT id) FROM '{out}/*.parquet'").fetchall()
    assert found == [(case.rows, case.rows)], f"wrong rows: {found}"


class _Store:
    """moto's S3 as a WSGI application that notes the size of each download."""

    def __init__(self) -> None:
        self.url = ""
        self.response_sizes: list[int] = []
        self._moto = create_backend_app("s3")

    def __call__(self, environ: dict[str, Any], respond: Any) -> Iterable[bytes]:
        body = b"".join(self._moto(environ, respond))
        if environ["REQUEST_METHOD"] == "GET" and environ["PATH_INFO"].strip("/") != BUCKET:
            self.response_sizes.append(len(body))
        return [body]

    @property
    def options(self) -> dict[str, str]:
        return {"key": "bench", "secret": "bench", "endpoint_url": self.url}

    @property
    def environment(self) -> dict[str, str]:
        credentials = {"AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": "bench"}
        return credentials | {"AWS_ENDPOINT_URL": self.url, "AWS_EC2_METADATA_DISABLED": "true"}

    def upload(self, paths: list[Path], prefix: str) -> int:
        """Return the size of the files."""
        credentials = {"aws_access_key_id": "bench", "aws_secret_access_key": "bench"}
        client = boto3.client("s3", "us-east-1", endpoint_url=self.url, **credentials)
        client.create_bucket(Bucket=BUCKET)
        for path in paths:
            client.put_object(Bucket=BUCKET, Key=f"{prefix}/{path.name}", Body=path.read_bytes())
        return sum(path.stat().st_size for path in paths)


@contextmanager
def _serving() -> Iterator[_Store]:
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    store = _Store()
    server = make_server("127.0.0.1", 0, store, threaded=True)
    store.url = f"http://127.0.0.1:{server.port}"
    Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield store
    finally:
        server.shutdown()
        server.server_close()
