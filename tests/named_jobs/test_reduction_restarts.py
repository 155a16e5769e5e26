"""A reduction with a failed key and a failed message, killed around each of its commits."""

import pytest

from palm import Files, TooManyFailures
from palm.testing import Simulation, explore
from tests.named_jobs.test_reductions import BROKEN, Words


@explore(faults=["kill"], pairs=False, budget_s=10)  # kills in the journal come after all other runs
def test_each_key_is_written_once_wherever_the_client_is_killed(sim: Simulation) -> None:
    sim.serve(Words, name="words")
    client, path, lines = sim.client(), sim.folder / "counts.csv", ["a b", "a", "b c"]
    BROKEN.clear()
    BROKEN.update({"b", "b c"})
    with pytest.raises(TooManyFailures):
        client.run("job", lines, "words.rows", into=Files(path))
    assert not path.exists()
    BROKEN.discard("b c")
    client.named_jobs.retry("job")
    client.run("job", lines, "words.rows", into=Files(path), max_failures=1)
    assert sorted(path.read_text().split()) == ["a,2", "c,1", "word,n"]
    BROKEN.clear()
    run = client.run("job", lines, "words.rows", into=Files(path))
    assert sorted(path.read_text().split()) == ["a,2", "b,2", "c,1", "word,n"]
    assert tuple(run.ledger) == (3, 3, 0, 0, 0, 0)
