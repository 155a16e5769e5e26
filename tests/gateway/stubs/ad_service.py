"""The PALM server for shop.proto's `AdService`. It runs in the folder with the generated code."""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence

from shop_pb2 import Ad, Request

import palm


class AdService(palm.RegisteredServer):
    def __init__(self) -> None:
        self.events = Counter()

    def GetAds(self, request: Request) -> Ad:
        return Ad(text=request.text, padding=request.padding)

    def get_ads(self, request: Request) -> Ad:
        return Ad(text="the exact name has precedence")

    def get_banner(self, request: Request) -> Ad:
        return Ad(text="get_banner")

    def getBanner(self, request: Request) -> Ad:
        return Ad(text="snake case has precedence")

    def getLogo(self, request: Request) -> Ad:
        return Ad(text="getLogo")

    def get_http_link(self, request: Request) -> Ad:
        return Ad(text="get_http_link")

    @palm.function(batch=4)
    def batched(self, requests: Sequence[Request]) -> Sequence[Ad]:
        return [self.GetAds(request) for request in requests]

    def forget(self, request: Request) -> None:
        pass

    def ignore(self, request):
        pass

    def fail(self, request: Request) -> Ad:
        if request.status:
            raise palm.ApplicationError(request.text, status=request.status, details="x" * request.count)
        raise RuntimeError(request.text)

    @palm.function(at_most_once=True)
    def charge(self, request: Request) -> Ad:
        self.events["charged"] += 1
        return self.fail(request)

    def refuse(self, request: Request) -> Ad:
        raise palm.ApplicationError("as asked", status=409, details=json.loads(request.text))

    def describe(self, request: Request) -> Ad:
        return Ad(text=json.dumps({"headers": dict(self.message.headers), "remaining": self.message.deadline_s}))

    async def wait(self, request: Request) -> Ad:
        self.events[f"{request.text} began"] += 1
        while not self.message.cancelled:
            await asyncio.sleep(0.01)
        self.events[f"{request.text} ended"] += 1
        return Ad()

    @palm.function(at_most_once=True)
    async def wait_once(self, request: Request) -> Ad:
        return await self.wait(request)

    async def count(self, request: Request) -> Ad:
        return Ad(text=str(self.events[request.text]))

    def list(self, request: Request) -> Iterator[Ad]:
        for _ in range(request.count):
            yield Ad(text=request.text)
        if request.status:
            raise palm.ApplicationError("x" * 3000, status=request.status)

    @palm.function(live=True)
    async def watch(self, request: Request) -> AsyncIterator[Ad]:
        """Yield `count` ads, and then fail with the status or stay silent."""
        self.events[f"{request.text} started"] += 1
        try:
            for number in range(request.count):
                self.events[f"{request.text} yielded"] += 1
                yield Ad(text=str(number), padding=request.padding)
            if request.status:
                raise palm.ApplicationError("the feed has ended", status=request.status)
            await asyncio.Event().wait()
        finally:
            self.events[f"{request.text} closed"] += 1

    def upload(self, request: Request) -> Ad:
        self.events["uploaded"] += 1
        return Ad()

    chat = upload
