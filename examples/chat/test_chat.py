"""Tests the server with a fake model, because the real one is slow to load: `pytest examples/chat`."""

import time
from functools import partial

from examples.chat.ask import main
from examples.chat.chat import Chat
from palm.testing import simulate

ANSWER = "The capital of France is Paris."


class Parrot:
    """A fake model that gives the same answer to every question, one word every 0.2 s."""

    def pieces(self, question):
        for word in ANSWER.split(" "):
            time.sleep(0.2)
            yield word if word == "The" else f" {word}"


class Small(Chat):
    def load(self):
        return Parrot()


def test_answer_is_printed_once_when_an_instance_dies_midway(capsys):
    redelivered = 0
    for instance in ("chat[0]", "chat[1]"):  # the seed decides which of them gets the question
        with simulate(Small, name="chat", instances=2, seed=1) as sim:
            sim.at(1, partial(sim.crash, instance))
            assert main(sim.client(), "What is the capital of France?") == ANSWER
            redelivered += sim.count("redelivered")
        assert capsys.readouterr().out == f"{ANSWER}\n"
    assert redelivered == 1, "one of the crashes must interrupt the answer"
