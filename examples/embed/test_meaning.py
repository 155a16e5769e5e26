"""Tests the server with a fake model, because the real one is slow to load: `pytest examples/embed`."""

from string import ascii_lowercase

import numpy

from examples.embed.find import main
from examples.embed.meaning import Meaning
from palm.testing import simulate


class Letters:
    """A fake model that counts letters, so that texts with the same letters get similar vectors."""

    def encode(self, texts):
        return numpy.array([[text.lower().count(letter) for letter in ascii_lowercase] for text in texts], "float32")


class Small(Meaning):
    def load(self):
        return Letters()


def test_nearest_line_is_found_when_an_instance_dies():
    with simulate(Small, name="meaning", instances=2, seed=1, service_s=0.01) as sim:
        sim.at(0.05, lambda: sim.crash("meaning[0]"))
        assert main(sim.client(), "The boy did not come back once.", count=1) == ["Once the boy did not come back."]
