"""The raw pyzmq baseline is measured at its best."""

from __future__ import annotations

import zmq

from bench.harness.processes import Fleet, answer_of, free_port


def test_farm_measures_only_once_every_worker_can_receive() -> None:
    """The second worker's socket for results is connected from the start, and its socket for tasks later."""
    tasks, results = (f"tcp://127.0.0.1:{free_port()}" for _ in range(2))
    with (
        Fleet() as fleet,
        zmq.Context() as context,
        context.socket(zmq.PUSH) as push,
        context.socket(zmq.PULL) as early,
        context.socket(zmq.PULL) as late,
    ):
        farm = fleet.child(
            "bench.messages.raw:farm", tasks=tasks, results=results, workers=2, messages=10, payload_bytes=1, window=10
        )
        push.set(zmq.LINGER, 0)
        push.connect(results)
        early.connect(tasks)
        for _ in range(5):
            assert early.poll(60_000) and early.recv() == b""
            push.send(b"early")

        late.connect(tasks)
        names, served = {early: b"early", late: b"late"}, []
        while len(served) < 12:  # two of them warm up
            ready, _, _ = zmq.select([early, late], [], [], timeout=60)
            payload = ready[0].recv()
            push.send(payload or names[ready[0]])
            if payload:
                served.append(names[ready[0]])

        assert answer_of(farm) > 0
        assert served.count(b"early") == served.count(b"late")
