"""Without field types, the speed of a function decides which rows settle the schema of a Parquet folder."""

import pytest

import palm


class Halves(palm.RegisteredServer):
    def halve(self, row: dict) -> dict:
        return {"half": row["n"] / 2 if row["n"] % 2 else row["n"] // 2}


@pytest.mark.parametrize(("service_s", "rejected"), [(0.001, 0), (0.5, 1)])
def test_fraction_after_integers_is_rejected_only_if_it_comes_after_the_first_second(sim, service_s, rejected):
    sim.serve(Halves, name="halves", allow_files=[sim.folder], service_s=service_s)
    (sim.folder / "in.jsonl").write_text('{"n": 2}\n' * 20 + '{"n": 3}\n')
    source, into = palm.Files(sim.folder / "in.jsonl"), palm.Files(sim.folder / "out/{id}.parquet")

    run = sim.client().run("job", source, "halves.halve", into=into, direct=True, max_failures=None)

    assert run.ledger.failed == rejected
