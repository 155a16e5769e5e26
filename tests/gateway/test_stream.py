"""The WebSocket protocol that the Java and JavaScript clients use, tested from the client's side."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, ClientTimeout, ClientWebSocketResponse, WSMsgType, WSServerHandshakeError

from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_http import idle
from tests.support.aio import in_loop, until
from tests.support.cluster import cluster

FERRY = str(Path(__file__).with_name("ferry.py"))
RECEIVE_S = 30.0


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve()
        made.serve(script=f"{FERRY}:Ferry")
        made.serve(script=f"{FERRY}:Sum")
        yield gateway(made)


class WebSocketClient:
    """A minimal client of the WebSocket protocol."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self.socket = socket
        self.latest = 100

    async def send(self, job: int = 1, **fields: Any) -> None:
        await self.socket.send_bytes(pb.Up(job=job, **fields).SerializeToString())

    async def receive(self) -> pb.Down:
        # A ping restarts receive's own timeout, and Python 3.11's `wait_for` loses a cancellation as a message arrives.
        async with asyncio.timeout(RECEIVE_S):
            message = await self.socket.receive()
        assert message.type == WSMsgType.BINARY, message
        return pb.Down.FromString(message.data)

    async def job(self, payloads: list[bytes], route: str, **options: Any) -> list[tuple[int, Any]]:
        """Run a job, and return `(index, result or error)` pairs. An error of the whole job comes last, at index -1."""
        self.latest += 1
        number = self.latest
        await self.send(number, begin=pb.Begin(route=route.split(","), **options))
        left, ended = list(payloads), list[tuple[int, Any]]()
        while not (down := await self.receive()).over:
            if down.job != number:
                continue  # belongs to a cancelled job
            if down.demand:
                now, left = left[: down.demand], left[down.demand :]
                await self.send(number, payload=now, end=not left)
            ended += outcomes(down)
            if down.sequence:
                await self.send(number, taken=1)
        return [*ended, (-1, down.error)] if down.HasField("error") else ended


def outcomes(down: pb.Down) -> list[tuple[int, Any]]:
    kinds = down.outcome or [pb.RESULT] * len(down.sequence)
    return [
        (index, {pb.RESULT: bytes, pb.SEVERAL: pb.Results.FromString, pb.FAILED: pb.Error.FromString}[kind](payload))
        for index, kind, payload in zip(down.sequence, kinds, down.payload, strict=True)
    ]


@asynccontextmanager
async def connected(served: Served, **headers: str) -> AsyncIterator[WebSocketClient]:
    async with ClientSession(timeout=ClientTimeout(total=60)) as http:
        async with http.ws_connect(f"{served.url}/stream", headers=headers, max_msg_size=0) as socket:
            yield WebSocketClient(socket)


@in_loop
async def test_each_message_has_one_outcome_with_its_index(served: Served) -> None:
    """This holds for thousands of messages, unordered and ordered."""
    messages = [b"%d" % number for number in range(2_500)]
    async with connected(served) as one:
        assert sorted(await one.job(messages, "letters.echo")) == list(enumerate(messages))
    async with connected(served) as one:
        assert await one.job(messages, "letters.echo,letters.shout", ordered=True) == list(enumerate(messages))
        assert await one.job([], "letters.echo") == []


@in_loop
async def test_results_of_a_message_are_grouped_and_errors_have_details(served: Served) -> None:
    """Grouping lets a client resend the whole message after a failover without getting a result twice."""
    async with connected(served) as one:
        several = await one.job([b"two boats", b"", b"one"], "ferry.words", ordered=True)
        assert several == [(0, pb.Results(result=[b"two", b"boats"])), (1, pb.Results()), (2, b"one")]
        [(_, even), (index, error)] = await one.job([b"2", b"3"], "letters.odd", ordered=True)
        assert (even, index, error.name, error.definite) == (b"2", 1, "HandlerFailed", True)
        assert (error.handler.kind, error.handler.text, error.handler.attempt) == ("ValueError", "3 is odd", 1)
        assert "letters.py" in error.handler.place and "Traceback" in error.handler.traceback


@pytest.mark.parametrize(
    ("route", "options", "name", "detail"),
    [
        ("letters", {}, "BadRequest", "server.function"),
        ("letters.shuot", {}, "NoSuchFunction", "shout"),
        ("lettres.shout", {"timeout_us": 300_000}, "NoSuchServer", "did you mean 'letters'"),
        ("letters.doze", {"timeout_us": 300_000}, "WaitTimeout", "within 0.3 s"),
        ("letters.echo", {"trace": b"short"}, "BadRequest", "16 bytes"),
        ("letters.echo", {"again": range(100_000)}, "BadRequest", "at most 65536"),
        ("sum.add", {"next": 3}, "BadRequest", "cannot be resumed at another gateway"),
    ],
)
def test_failed_job_or_call_ends_with_its_error(
    served: Served, route: str, options: dict[str, Any], name: str, detail: str
) -> None:
    """The connection stays usable."""

    @in_loop
    async def ask() -> None:
        async with connected(served) as one:
            [(index, error)] = await one.job([b"5"], route, **options)
            assert (index, error.name) == (-1, name) and detail in error.text
            if "again" not in options and route != "sum.add":
                await one.send(2, begin=pb.Begin(route=[route], call=True, **options), payload=[b"5"])
                down = await one.receive()
                assert (down.job, down.over, down.error.name) == (2, True, name) and detail in down.error.text
            assert await one.job([b"still here"], "letters.echo") == [(0, b"still here")]

    ask()


@in_loop
async def test_calls_on_one_connection_run_concurrently(served: Served) -> None:
    """Each call also keeps its own trace id."""
    async with connected(served) as one:
        await one.send(7, begin=pb.Begin(route=["letters.doze"], call=True), payload=[b"0.5"])
        await one.send(8, begin=pb.Begin(route=["ferry.trace"], call=True, trace=b"0123456789abcdef"), payload=[b""])
        first, second = await one.receive(), await one.receive()
        assert (first.job, first.payload[0], first.over) == (8, b"0123456789abcdef", True)
        assert (second.job, second.payload[0], second.over) == (7, b"0.5", True)


@in_loop
async def test_unacknowledged_outcomes_stop_the_demand(served: Served) -> None:
    """Demand stops after one window, and resumes as soon as the client acknowledges outcomes."""
    async with connected(served) as one:
        await one.send(begin=pb.Begin(route=["letters.echo"]))
        sent = received = messages = 0
        while received < sent or not sent:
            down = await one.receive()
            received += len(down.sequence)
            messages += bool(down.sequence)
            if down.demand:
                sent += down.demand
                await one.send(payload=[b"x"] * down.demand)
        assert sent == 1024  # the default window
        with pytest.raises(TimeoutError):
            await one.socket.receive(0.5)
        await one.send(taken=messages)
        assert (await one.receive()).demand


@in_loop
async def test_withheld_payloads_are_demanded_again(served: Served) -> None:
    """A client withholds payloads at the byte limit of the window, which is 32 MiB for a gateway's only job."""
    async with connected(served) as one:
        await one.send(begin=pb.Begin(route=["letters.echo"]))
        down = await one.receive()
        assert (down.demand, down.until_bytes) == (16, 32 << 20)
        await one.send(payload=[b"x"], withheld=15)
        while not (down := await one.receive()).demand:
            await one.send(taken=1)
        await one.send(payload=[b"y"] * down.demand, end=True)
        assert down.until_bytes >= 32 << 20


@pytest.mark.parametrize("how", ["cancel", "leave"])
def test_cancelling_or_disconnecting_ends_the_job(served: Served, how: str) -> None:
    """Running the queued messages would take 48 s. Cancelling a job leaves the connection usable."""

    @in_loop
    async def ask() -> None:
        async with ClientSession() as http:
            async with connected(served) as one:
                await one.send(begin=pb.Begin(route=["letters.nap"]))
                demanded = (await one.receive()).demand
                assert demanded == 16
                await one.send(payload=[b"3"] * demanded)
                await until(lambda: busy(http, served), 20)
                if how == "cancel":
                    await one.send(cancel=True)
                    await until(lambda: idle(http, served), 20, every_s=0.25)
                    assert await one.job([b"on"], "letters.echo") == [(0, b"on")]
            await until(lambda: idle(http, served), 20, every_s=0.25)

    ask()


async def busy(http: ClientSession, served: Served) -> bool:
    return not await idle(http, served)


@in_loop
async def test_resumed_job_reruns_messages_unless_they_are_at_most_once(served: Served) -> None:
    """A resent message keeps its index. An at-most-once message fails with FateUnknown, and is not demanded."""
    async with connected(served) as one:
        again = {"again": [3, 5], "next": 9}
        ended = await one.job([b"three", b"five", b"nine"], "letters.echo", **again)
        assert sorted(ended) == [(3, b"three"), (5, b"five"), (9, b"nine")]
        for route, options in (("ferry.pay", {}), ("letters.echo", {"at_most_once": True})):
            three, five, nine = await one.job([b"nine"], route, **again, **options)
            assert (three[0], five[0], nine) == (3, 5, (9, b"nine"))
            assert three[1].name == five[1].name == "FateUnknown" and not three[1].definite
            assert "message 3 to" in three[1].text
            ordered = await one.job([b"seven"], route, ordered=True, again=[6], next=7, **options)
            assert [index for index, _ in ordered] == [6, 7]
        for number, route, options in ((2, "ferry.pay", {}), (3, "letters.echo", {"at_most_once": True})):
            call = pb.Begin(route=[route], call=True, again=[0], **options)
            await one.send(number, begin=call, payload=[b"x"])
            assert (await one.receive()).error.name == "FateUnknown"
        await one.send(4, begin=pb.Begin(route=["letters.echo"], call=True, again=[0]), payload=[b"x"])
        assert (await one.receive()).payload[0] == b"x"


@pytest.mark.parametrize(
    "frames",
    [
        [b"\xff\xff"],
        ["text"],
        [pb.Up(job=1, begin=pb.Begin(route=["letters.doze"])), pb.Up(job=1, begin=pb.Begin(route=["letters.doze"]))],
        [pb.Up(job=1, begin=pb.Begin(route=["letters.doze"])), None, pb.Up(job=1, payload=[b"9"] * 2000)],
        [pb.Up(job=1, begin=pb.Begin(route=["letters.doze"])), None, pb.Up(job=1, taken=1)],
        [pb.Up(job=1, begin=pb.Begin(route=["letters.doze"])), None, pb.Up(job=1, withheld=17)],
    ],
)
def test_protocol_violation_closes_the_connection(served: Served, frames: list[Any]) -> None:
    """The close frame has a reason, and other connections are not affected."""

    @in_loop
    async def ask() -> None:
        async with connected(served) as other, connected(served) as one:
            for frame in frames:
                if frame is None:
                    await one.receive()
                elif isinstance(frame, str):
                    await one.socket.send_str(frame)
                else:
                    await one.socket.send_bytes(frame if isinstance(frame, bytes) else frame.SerializeToString())
            while (message := await one.socket.receive(RECEIVE_S)).type == WSMsgType.BINARY:
                pass  # messages from before the violation
            assert (message.type, message.data, bool(message.extra)) == (WSMsgType.CLOSE, 1008, True)
            assert await other.job([b"on"], "letters.echo") == [(0, b"on")]

    ask()


@in_loop
async def test_cross_origin_websocket_is_rejected(served: Served) -> None:
    """Browsers do not apply the same-origin policy to WebSockets, so the gateway must."""
    with pytest.raises(WSServerHandshakeError) as refused:
        async with connected(served, Origin="https://other.example"):
            pass
    assert refused.value.status == 403


def test_draining_gateway_finishes_calls_and_then_closes_the_connection(served: Served) -> None:
    """An idle connection is closed at once."""
    one = gateway(served.cluster)

    async def ask() -> None:
        async with connected(one) as busy, connected(one) as idle:
            await busy.send(begin=pb.Begin(route=["letters.doze"], call=True), payload=[b"2"])
            await idle.job([b"x"], "letters.echo")
            one.gateway.interrupt()
            assert (await idle.socket.receive(RECEIVE_S)).data == 1001
            assert (await busy.receive()).payload[0] == b"2"
            assert (await busy.socket.receive(RECEIVE_S)).data == 1001

    asyncio.run(ask())
    assert one.gateway.wait() == 0
