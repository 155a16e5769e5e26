"""A worker process that uses only protos/worker.proto, and is slow to check whether it may start a call."""

import os
import socket
import time

from palm.wire import worker_pb2 as pb

path = os.environ["PALM_WORKER"]
instance = socket.socket(socket.AF_UNIX)
instance.connect(path)
reader = instance.makefile("rb")


def framed(word):
    body = word.SerializeToString()
    return len(body).to_bytes(4, "big") + body


def next_message():
    return pb.ToWorker.FromString(reader.read(int.from_bytes(reader.read(4), "big")))


functions = [pb.Function(name="echo")]
instance.sendall(framed(pb.FromWorker(offers=pb.Offers(version=1, name="slow", function=functions))))
if next_message().HasField("birth"):
    turns, ended = os.open(f"{path}.turns", os.O_RDONLY), os.open(f"{path}.ended", os.O_WRONLY)
    instance.sendall(framed(pb.FromWorker(ready=pb.Ready())))
    while (word := next_message()).HasField("work"):
        time.sleep(0.3)
        calls = iter(word.work.payload)
        while os.read(turns, 1) == b"\1":
            os.write(ended, framed(pb.Ended(payload=[next(calls)], outcome=[pb.RESULT])))
        instance.sendall(framed(pb.FromWorker(ring=pb.Ring(over=True))))
