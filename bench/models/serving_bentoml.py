"""BentoML with adaptive batching, for the serving benchmarks."""

import bentoml

from bench.models.serving_models import MAX_BATCH, load_model


@bentoml.service(metrics={"enabled": False}, logging={"access": {"enabled": False}})
class Embedder:
    def __init__(self) -> None:
        self.model = load_model()

    @bentoml.api(batchable=True, max_batch_size=MAX_BATCH)  # type: ignore[untyped-decorator]  # its types are not checked
    def embed(self, text: list[str]) -> list[list[float]]:
        return self.model(text)
