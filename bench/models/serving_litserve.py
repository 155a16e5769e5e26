"""LitServe, for the serving benchmarks."""

from __future__ import annotations

import litserve
import msgspec
from fastapi import Response

from bench.models.serving_models import MAX_BATCH, load_model


class Embedder(litserve.LitAPI):  # type: ignore[misc]  # its types are not checked
    def setup(self, device: str) -> None:
        self.model = load_model()

    def predict(self, requests: list[dict[str, str]]) -> list[list[float]]:
        return self.model([request["text"] for request in requests])

    def encode_response(self, vector: list[float]) -> Response:
        """Encode the vector here, because FastAPI's own encoder visits each float in Python."""
        return Response(msgspec.json.encode(vector), media_type="application/json")


def serve(port: int, wait_ms: float) -> None:
    api = Embedder(max_batch_size=MAX_BATCH, batch_timeout=wait_ms / 1e3, api_path="/embed")
    server = litserve.LitServer(api, accelerator="cpu", fast_queue=True)
    server.run(host="127.0.0.1", port=port, log_level="warning", generate_client_file=False)
