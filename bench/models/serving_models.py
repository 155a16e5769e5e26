"""The embedding models of the serving benchmarks. The environment variable `BENCH_MODEL` chooses one."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import numpy

DIMENSIONS = 384
MAX_BATCH = 64
MINILM = "Xenova/all-MiniLM-L6-v2"

Embed = Callable[[list[str]], list[list[float]]]


def load_model() -> Embed:
    return {"sleep": _sleeping_model, "minilm": _minilm}[os.environ["BENCH_MODEL"]]()


def download_minilm() -> tuple[str, str]:
    """Return the paths of the weights and of the tokenizer."""
    from huggingface_hub import hf_hub_download

    return hf_hub_download(MINILM, "onnx/model.onnx"), hf_hub_download(MINILM, "tokenizer.json")


def _sleeping_model() -> Embed:
    """Imitate a GPU, which needs no CPU, and takes little longer for a batch than for one text."""
    noise = numpy.random.default_rng(1).normal(size=(MAX_BATCH, DIMENSIONS)).astype("float32")

    def embed(texts: list[str]) -> list[list[float]]:
        time.sleep(10e-3 + 0.2e-3 * len(texts))
        vectors: list[list[float]] = noise[: len(texts)].tolist()
        return vectors

    return embed


def _minilm() -> Embed:
    import onnxruntime
    from tokenizers import Tokenizer

    onnxruntime.disable_telemetry_events()
    weights, vocabulary = download_minilm()
    tokenizer = Tokenizer.from_file(vocabulary)
    tokenizer.enable_padding()  # to the longest text, instead of the file's fixed length
    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = 1  # the other core is for HTTP and the load
    session = onnxruntime.InferenceSession(weights, settings)

    def embed(texts: list[str]) -> list[list[float]]:
        encodings = tokenizer.encode_batch(texts)
        inputs = {
            "input_ids": numpy.array([encoding.ids for encoding in encodings]),
            "attention_mask": numpy.array([encoding.attention_mask for encoding in encodings]),
            "token_type_ids": numpy.array([encoding.type_ids for encoding in encodings]),
        }
        [tokens] = session.run(["last_hidden_state"], inputs)
        pooled = numpy.einsum("btd,bt->bd", tokens, inputs["attention_mask"].astype("float32"))
        vectors: list[list[float]] = (pooled / numpy.linalg.norm(pooled, axis=1)[:, None]).tolist()
        return vectors

    return embed
