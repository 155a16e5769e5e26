"""Runs examples/tenants on real processes. Its own tests run it in the simulator."""

import time
from pathlib import Path
from threading import Thread
from wsgiref.simple_server import make_server

import pytest

import palm
from examples.tenants import documents, upload
from examples.tenants.ocr import Ocr, ThreadingServer
from tests.support.cluster import cluster


def test_api_rejects_no_call_and_a_slow_plan_takes_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ocr, journal = Ocr(), f"sqlite:///{tmp_path}/documents.db"
    with make_server("127.0.0.1", 0, ocr, ThreadingServer) as api, cluster() as machine:
        monkeypatch.setenv("OCR_URL", f"http://127.0.0.1:{api.server_port}")
        for _ in range(2):
            machine.serve("--journal", journal, script=documents.__file__)
        Thread(target=api.serve_forever).start()
        began = time.monotonic()
        try:
            with palm.Client(journal=journal) as client:
                texts = upload.main(client)
        finally:
            api.shutdown()
    assert len(set(texts)) == sum(upload.PAGES.values()) and ocr.rejected == 0
    assert ocr.called_at["bob"][-1] - began >= 4
