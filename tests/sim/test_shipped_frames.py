"""The trace leaves out the content of a shipped job's own frames, and that of no other frame."""

import os

import pytest

import palm
from palm.sim import kernel
from palm.testing import Simulation

LOOKALIKES = [b"order._shipped_at", b"\n\x0eshop._shipped\x80", b"\x86\xa4type\xaafile reply"]


class Shop(palm.RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload


def call(sim, payload):
    sim.client().call("shop.echo", payload)


def large_call(sim, payload):
    call(sim, payload + bytes(200_000))


def job(sim, payload):
    list(sim.client().map([payload] * 3, "shop.echo"))


def header(sim, payload):
    sim.client().call("shop.echo", b"", headers={"note": payload.decode("latin-1")})


def hash_of(send, payload):
    with Simulation(seed=1) as sim:
        sim.serve(Shop)
        send(sim, payload)
        return sim.trace_hash


@pytest.mark.parametrize("send", [call, large_call, job, header])
@pytest.mark.parametrize("text", LOOKALIKES)
def test_bytes_that_resemble_a_shipped_job_are_hashed_like_any_others(monkeypatch, send, text):
    first, second = hash_of(send, text + b"1"), hash_of(send, text + b"2")
    monkeypatch.setattr(kernel, "varies_between_runs", lambda parts: False)
    assert second != first == hash_of(send, text + b"1")


def hash_of_shipped_job(folder, written_at, files=1, afterwards=b""):
    (folder / "in").mkdir(parents=True)
    for number in range(files):
        (path := folder / f"in/{number}.txt").write_text("row\n")
        os.utime(path, (written_at, written_at))
    with Simulation(seed=1) as sim:
        sim.serve(Shop, instances=2)
        client = sim.client()
        source, sink = palm.Files(folder / "in"), palm.Files(folder / "out/{id}.txt")
        assert client.run("job", source, "shop.echo", into=sink, direct="shipped").ledger.delivered == files
        client.call("shop.echo", afterwards)
        return sim.trace_hash


@pytest.mark.parametrize("files", [1, 3, 70])
def test_hash_of_a_shipped_job_depends_on_neither_its_folder_nor_its_times(tmp_path, files):
    assert hash_of_shipped_job(tmp_path / "a", 1e9, files) == hash_of_shipped_job(tmp_path / "b", 2e9, files)


def test_client_of_a_shipped_job_has_its_other_payloads_hashed(tmp_path):
    first, second = (hash_of_shipped_job(tmp_path / n, 1e9, afterwards=LOOKALIKES[0] + n.encode()) for n in "12")
    assert first != second
