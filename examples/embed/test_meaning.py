"""Tests the server with a fake model, because the real one is slow to load: `pytest examples/embed`."""

from string import ascii_lowercase

import numpy
import pyarrow.parquet

from examples.embed.find import HARBOUR, main
from examples.embed.meaning import Meaning
from examples.embed.search import embed_files, search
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


def test_files_are_embedded_and_searched_when_an_instance_dies(sim, tmp_path):
    lines = [line for line in HARBOUR.read_text(encoding="utf-8").splitlines() if line.strip()]
    pyarrow.parquet.write_table(pyarrow.table({"text": lines}), tmp_path / "texts.parquet")
    sim.serve(Small, name="meaning", instances=2, service_s=1, allow_files=[tmp_path])
    sim.at(0.5, lambda: sim.crash("meaning[0]"))
    client = sim.client()
    assert not any(embed_files(client, tmp_path / "texts.parquet", tmp_path / "vectors").failures())
    nearest = search(client, tmp_path / "vectors", "The boy did not come back once.", count=1)
    assert nearest == ["Once the boy did not come back."]
