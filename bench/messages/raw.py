"""The baseline: raw pyzmq, written for speed. It polls, then drains with NOBLOCK, with a fixed number of frames.

It has no ids, registry, retries or ledger. `recv_multipart` and `zmq.asyncio` are several times slower.
"""

from __future__ import annotations

import json
import os
from itertools import repeat
from time import perf_counter
from typing import Any

import zmq

DRAIN = 256


def serve_echo(copy: bool) -> None:
    """Echo messages on a ROUTER socket. Each has two frames: the sender's id and the payload."""
    router = _socket(zmq.Context(), zmq.ROUTER)
    _announce(router)
    send, recv, more, now = router.send, router.recv, zmq.NOBLOCK | zmq.SNDMORE, zmq.NOBLOCK
    poll = _poller(router)
    while True:
        poll()
        for _ in range(DRAIN):
            try:
                peer = recv(now)
            except zmq.Again:
                break
            payload = recv(now, copy)
            send(peer, more)
            send(payload, now, copy)


def serve_multipart() -> None:
    """Like `serve_echo`, but with the multipart calls that most programs use."""
    router = _socket(zmq.Context(), zmq.ROUTER)
    _announce(router)
    send, recv, now = router.send_multipart, router.recv_multipart, zmq.NOBLOCK
    poll = _poller(router)
    while True:
        poll()
        for _ in range(DRAIN):
            try:
                parts = recv(now)
            except zmq.Again:
                break
            send(parts)


def serve_stage(onward: str) -> None:
    """Forward messages from PULL to PUSH. The last stage of a chain binds its PUSH socket instead of connecting it."""
    context = zmq.Context()
    pull, push = _socket(context, zmq.PULL), _socket(context, zmq.PUSH)
    if onward:
        push.connect(onward)
        _announce(pull)
    else:
        push.bind("tcp://127.0.0.1:0")
        _announce(pull, push)
    send, recv, now = push.send, pull.recv, zmq.NOBLOCK
    poll = _poller(pull)
    while True:
        poll()
        for _ in range(DRAIN):
            try:
                payload = recv(now)
            except zmq.Again:
                break
            send(payload)


def serve_work(tasks: str, results: str) -> None:
    """Run a worker that pulls tasks and pushes results. It answers an empty task with its process id."""
    from bench.messages.butterfly import work

    context = zmq.Context()
    pull, push = _socket(context, zmq.PULL), _socket(context, zmq.PUSH)
    pull.connect(tasks)
    push.connect(results)
    while True:
        payload = pull.recv()
        work()
        push.send(payload or str(os.getpid()).encode())


def farm(tasks: str, results: str, workers: int, messages: int, payload_bytes: int, window: int) -> float:
    """Return the messages per second through `workers` workers."""
    context = zmq.Context()
    push, pull = _socket(context, zmq.PUSH), _socket(context, zmq.PULL)
    push.bind(tasks)
    pull.bind(results)
    # A worker's two sockets connect independently, so only an answer shows that it can receive tasks.
    connected: set[bytes] = set()
    while len(connected) < workers:
        push.send(b"")
        connected.add(pull.recv())
    return _pumped(push, pull, messages, payload_bytes, window, workers, True)


def stream(
    address: str, messages: int, payload_bytes: int, window: int, warm_up: int, copy: bool, multipart: bool = False
) -> float:
    """Return the round trips per second with `window` in flight. `multipart` selects pyzmq's multipart calls."""
    dealer = _socket(zmq.Context(), zmq.DEALER)
    dealer.connect(address)
    return _pumped(dealer, dealer, messages, payload_bytes, window, warm_up, copy, multipart)


def chain(first: str, last: str, messages: int, payload_bytes: int, window: int, warm_up: int) -> float:
    """Return the messages per second through the chain of stages."""
    context = zmq.Context()
    push, pull = _socket(context, zmq.PUSH), _socket(context, zmq.PULL)
    push.connect(first)
    pull.connect(last)
    return _pumped(push, pull, messages, payload_bytes, window, warm_up, True)


def _pumped(
    out: Any,
    back: Any,
    messages: int,
    payload_bytes: int,
    window: int,
    warm_up: int,
    copy: bool,
    multipart: bool = False,
) -> float:
    _pump(out, back, warm_up, payload_bytes, window, copy, multipart)
    begin = perf_counter()
    _pump(out, back, messages, payload_bytes, window, copy, multipart)
    rate = messages / (perf_counter() - begin)
    out.close()
    back.close()
    return rate


def _pump(out: Any, back: Any, messages: int, payload_bytes: int, window: int, copy: bool, multipart: bool) -> None:
    payload = b"x" * payload_bytes
    source: Any = repeat([payload] if multipart else payload, messages)
    send, recv = (out.send_multipart, back.recv_multipart) if multipart else (out.send, back.recv)
    poll, now = _poller(back), zmq.NOBLOCK
    sent = taken = 0
    while taken < messages:
        while sent < messages and sent - taken < window:
            send(next(source), now, copy)
            sent += 1
        poll()
        for _ in range(DRAIN):
            try:
                recv(now, copy)
            except zmq.Again:
                break
            taken += 1


def _socket(context: Any, kind: int) -> Any:  # zmq's sockets are generic in ways that do not matter here
    socket = context.socket(kind)
    socket.set(zmq.LINGER, 0)
    # The window already bounds the queues. A high-water mark would only drop (ROUTER) or block.
    socket.set(zmq.SNDHWM, 0)
    socket.set(zmq.RCVHWM, 0)
    return socket


def _poller(socket: Any) -> Any:
    poller = zmq.Poller()
    poller.register(socket, zmq.POLLIN)
    return poller.poll


def _announce(first: Any, *others: Any) -> None:
    first.bind("tcp://127.0.0.1:0")
    print(json.dumps([socket.get_string(zmq.LAST_ENDPOINT) for socket in (first, *others)]), flush=True)
