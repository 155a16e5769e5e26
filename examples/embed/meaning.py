"""Text embeddings from a pretrained model. Texts with similar meanings get similar vectors.

pip install sentence-transformers pyarrow duckdb
palm run examples/embed/meaning.py --workers 2 --allow-files .
"""

import numpy
import pyarrow

import palm
from palm import RegisteredServer, run_server

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


class Meaning(RegisteredServer):
    def __init__(self):
        self.model = self.load()

    def load(self):  # a separate method, so that test_meaning.py can substitute a fake
        from sentence_transformers import SentenceTransformer  # imported late to keep the supervisor small

        return SentenceTransformer(MODEL)

    @palm.function(batch=256)
    def vector(self, texts: list[str]) -> numpy.ndarray:  # one row per text
        return self.model.encode(texts)

    def embed(self, table: pyarrow.Table) -> pyarrow.Table:  # a chunk of a file, with the column "text"
        vectors = self.model.encode(table["text"].to_pylist())
        return table.append_column("vector", pyarrow.FixedSizeListArray.from_arrays(vectors.ravel(), vectors.shape[1]))


if __name__ == "__main__":
    run_server(Meaning, "meaning", ["vector", "embed"])
