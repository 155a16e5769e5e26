"""A bucket in memory that answers each request after a delay, with as much of S3's protocol as file jobs use.

moto would take more CPU time for a request than the systems that are measured, which share its cores.
"""

from __future__ import annotations

import asyncio
import io
import os
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from threading import Thread
from typing import NamedTuple
from unittest.mock import patch
from urllib.parse import unquote
from uuid import uuid4
from xml.etree import ElementTree

from aiohttp import web

NAME = "shop"
PAGE_KEYS = 1000


class Stored(NamedTuple):
    content: bytes
    etag: str


class Bucket:
    """The objects, and the totals of the requests. A benchmark uses the methods between its jobs, without a delay."""

    def __init__(self, delay_s: float) -> None:
        self.requests = 0
        self.downloaded_bytes = 0
        self._delay_s = delay_s
        self._objects: dict[str, Stored] = {}
        self._uploads: dict[str, dict[int, bytes]] = {}

    def put(self, key: str, content: bytes) -> str:
        """Return the ETag."""
        self._objects[key] = Stored(content, f'"{zlib.crc32(content):032x}"')
        return self._objects[key].etag

    def files(self, prefix: str) -> dict[str, bytes]:
        """Return the objects below a prefix by the rest of their keys, without folder markers."""
        keys = [key for key in self._objects if key.startswith(prefix) and not key.endswith("/")]
        return {key.removeprefix(prefix): self._objects[key].content for key in keys}

    def clear(self, prefix: str) -> None:
        self._objects = {key: stored for key, stored in self._objects.items() if not key.startswith(prefix)}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        if "Expect" in request.headers:  # the sender waits for this before it sends the body
            await asyncio.sleep(self._delay_s)
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        body = await request.content.read()
        if "aws-chunked" in request.headers.get("Content-Encoding", ""):
            body = b"".join(_chunks_in(io.BytesIO(body)))
        await asyncio.sleep(self._delay_s)
        key = unquote(request.rel_url.raw_path).removeprefix(f"/{NAME}").removeprefix("/")
        return self._answer(request, key, body)

    def _answer(self, request: web.BaseRequest, key: str, body: bytes) -> web.Response:
        if "uploads" in request.query or "uploadId" in request.query:
            return self._upload_in_parts(request, key, body)
        match request.method:
            case "GET" | "HEAD" if key:
                return self._download(request, key)
            case "GET":
                return self._list(request.query)
            case "PUT" if source := request.headers.get("x-amz-copy-source"):
                return self._copy(unquote(source).partition(f"{NAME}/")[2], key)
            case "PUT" if key:
                return web.Response(headers={"ETag": self.put(key, body)})
            case "POST":
                return self._delete([element.text or "" for element in ElementTree.XML(body).iterfind(".//{*}Key")])
            case "DELETE":
                self._delete([key])
                return web.Response(status=204)
        return web.Response()

    def _download(self, request: web.BaseRequest, key: str) -> web.Response:
        if key not in self._objects:
            return _xml("Error", status=404, Code="NoSuchKey")
        content, etag = self._objects[key]
        body = memoryview(content)[request.http_range]
        response = web.Response(body=body, headers={"ETag": etag, "Last-Modified": "Mon, 02 Mar 2026 00:00:00 GMT"})
        if "Range" in request.headers:
            start, stop, _ = request.http_range.indices(len(content))
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(content)}"
        if request.method == "GET":
            self.downloaded_bytes += len(body)
        return response

    def _list(self, query: Mapping[str, str]) -> web.Response:
        prefix = query.get("prefix", "")
        keys = {key for key in self._objects if key.startswith(prefix)}
        folders = set()
        if query.get("delimiter"):
            nested = {key for key in keys if "/" in key[len(prefix) :]}
            folders = {key[: key.index("/", len(prefix)) + 1] for key in nested}
            keys -= nested
        after = query.get("continuation-token", query.get("start-after", ""))
        names = sorted(name for name in keys | folders if name > after)
        page = names[: min(int(query.get("max-keys", PAGE_KEYS)), PAGE_KEYS)]
        entries = [self._entry_for(name) for name in page if name in keys]
        entries += [_element("CommonPrefixes", Prefix=name) for name in page if name in folders]
        if page == names:
            return _xml("ListBucketResult", *entries, KeyCount=len(page), IsTruncated="false")
        return _xml(
            "ListBucketResult", *entries, KeyCount=len(page), IsTruncated="true", NextContinuationToken=page[-1]
        )

    def _entry_for(self, key: str) -> ElementTree.Element:
        content, etag = self._objects[key]
        return _element("Contents", Key=key, Size=len(content), ETag=etag, LastModified="2026-03-02T00:00:00Z")

    def _copy(self, source: str, key: str) -> web.Response:
        if source not in self._objects:
            return _xml("Error", status=404, Code="NoSuchKey")
        self._objects[key] = self._objects[source]
        return _xml("CopyObjectResult", ETag=self._objects[key].etag)

    def _delete(self, keys: list[str]) -> web.Response:
        for key in keys:
            self._objects.pop(key, None)
        return _xml("DeleteResult", *(_element("Deleted", Key=key) for key in keys))

    def _upload_in_parts(self, request: web.BaseRequest, key: str, body: bytes) -> web.Response:
        if "uploads" in request.query:
            return _xml("InitiateMultipartUploadResult", UploadId=uuid4().hex)
        upload = request.query["uploadId"]
        if request.method == "PUT":
            self._uploads.setdefault(upload, {})[int(request.query["partNumber"])] = body
            return web.Response(headers={"ETag": f'"{upload}"'})
        parts = self._uploads.pop(upload, {})
        if request.method == "DELETE":
            return web.Response(status=204)
        etag = self.put(key, b"".join(parts[number] for number in sorted(parts)))
        return _xml("CompleteMultipartUploadResult", ETag=etag)


@contextmanager
def serving(delay_s: float) -> Iterator[Bucket]:
    """Serve a bucket on loopback, and point the AWS variables of this process and its new children to it."""
    bucket = Bucket(delay_s)

    async def start() -> web.ServerRunner:
        runner = web.ServerRunner(web.Server(bucket.handle))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, backlog=1024).start()
        return runner

    with asyncio.Runner() as loop:
        runner = loop.run(start())
        stopped = asyncio.Event()
        thread = Thread(target=loop.run, args=[stopped.wait()])
        thread.start()
        try:
            with patch.dict(os.environ, _environment_for(runner.addresses[0][1]), clear=True):
                yield bucket
        finally:
            loop.get_loop().call_soon_threadsafe(stopped.set)
            thread.join()
            loop.run(runner.cleanup())


def _environment_for(port: int) -> dict[str, str]:
    """The user's own settings are left out, because they could lead to a real bucket."""
    others = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "FSSPEC_"))}
    return others | {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "bench",
        "AWS_SECRET_ACCESS_KEY": "bench",
        "AWS_EC2_METADATA_DISABLED": "true",
    }


def _chunks_in(body: io.BytesIO) -> Iterator[bytes]:
    while size := int(body.readline().partition(b";")[0], 16):
        yield body.read(size + 2)[:size]  # each chunk ends with CRLF


def _element(tag: str, **fields: object) -> ElementTree.Element:
    element = ElementTree.Element(tag)
    for name, value in fields.items():
        ElementTree.SubElement(element, name).text = str(value)
    return element


def _xml(tag: str, *children: ElementTree.Element, status: int = 200, **fields: object) -> web.Response:
    root = _element(tag, **fields)
    root.extend(children)
    return web.Response(status=status, body=ElementTree.tostring(root), content_type="application/xml")
