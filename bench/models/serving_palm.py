"""PALM's server for the serving benchmarks. The previous release runs it too."""

from __future__ import annotations

import palm
from bench.models.serving_models import MAX_BATCH, load_model


class Embedder(palm.RegisteredServer):
    def __init__(self) -> None:
        self.model = load_model()

    @palm.rpc(batch=MAX_BATCH)
    def embed(self, text: list[str]) -> list[list[float]]:
        return self.model(text)
