"""A worker process (see protos/worker.proto) that misbehaves in the way named by its argument."""

import os
import socket
import sys
import time

from palm.wire import worker_pb2 as pb

path, [_, does] = os.environ["PALM_WORKER"], sys.argv
instance = socket.socket(socket.AF_UNIX)
instance.connect(path)
heard = instance.makefile("rb")


def say(**word):
    body = pb.FromWorker(**word).SerializeToString()
    instance.sendall(len(body).to_bytes(4, "big") + body)


def next_word():
    return pb.ToWorker.FromString(heard.read(int.from_bytes(heard.read(4), "big")))


say(offers=pb.Offers(version=1, name="odd", function=[pb.Function(name="echo")]))
next_word()
if does == "fails":
    say(failed=pb.Failed(why="no model"))
elif does == "leaves":
    instance.shutdown(socket.SHUT_RDWR)
elif does == "guesses":
    ended = os.open(f"{path}.ended", os.O_WRONLY)
    say(ready=pb.Ready())
    next_word()
    outcome = pb.Ended(payload=[b"x"], outcome=[pb.RESULT]).SerializeToString()
    os.write(ended, len(outcome).to_bytes(4, "big") + outcome)
    say(ring=pb.Ring())
else:
    turns = os.open(f"{path}.turns", os.O_RDONLY)
    say(ready=pb.Ready())
    while next_word().HasField("work"):
        while os.read(turns, 1) == b"\1":
            time.sleep(60)
        say(ring=pb.Ring(over=True))
time.sleep(60)
