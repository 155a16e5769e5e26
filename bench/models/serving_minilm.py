"""The benchmark `serving` with a real model: all-MiniLM-L6-v2 on one thread of onnxruntime. It downloads 90 MB."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure, is_installed
from bench.models.serving import compare
from bench.models.serving_models import download_minilm


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    if is_installed("MiniLM", "onnxruntime", "tokenizers", "huggingface_hub"):
        download_minilm()
        yield from compare("serving_minilm", "minilm", times_fastapi=1, smoke=smoke, rounds=rounds)
