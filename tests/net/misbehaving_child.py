"""A worker process (see protos/worker.proto) that misbehaves in the way named by its argument."""

import os
import socket
import sys
import time

from palm.wire import worker_pb2 as pb

path, [_, behaviour] = os.environ["PALM_WORKER"], sys.argv
instance = socket.socket(socket.AF_UNIX)
instance.connect(path)
stream = instance.makefile("rb")


def send(**fields):
    body = pb.FromWorker(**fields).SerializeToString()
    instance.sendall(len(body).to_bytes(4, "big") + body)


def next_message():
    return pb.ToWorker.FromString(stream.read(int.from_bytes(stream.read(4), "big")))


send(offers=pb.Offers(version=1, name="odd", function=[pb.Function(name="echo")]))
next_message()
if behaviour == "fails":
    send(failed=pb.Failed(why="no model"))
elif behaviour == "leaves":
    instance.shutdown(socket.SHUT_RDWR)
elif behaviour == "guesses":
    ended = os.open(f"{path}.ended", os.O_WRONLY)
    send(ready=pb.Ready())
    next_message()
    outcome = pb.Ended(payload=[b"x"], outcome=[pb.RESULT]).SerializeToString()
    os.write(ended, len(outcome).to_bytes(4, "big") + outcome)
    send(ring=pb.Ring())
else:
    turns = os.open(f"{path}.turns", os.O_RDONLY)
    send(ready=pb.Ready())
    while next_message().HasField("work"):
        while os.read(turns, 1) == b"\1":
            time.sleep(60)
        send(ring=pb.Ring(over=True))
time.sleep(60)
