"""Embeds the column `text` of Parquet files, and searches the vectors with DuckDB.

python examples/embed/search.py texts/ vectors/ "ships that sail at night"

If the job is interrupted, the same command continues it. Once it has finished, the command only searches.
"""

import sys

import duckdb
import numpy

from palm import Client, Files


def embed_files(client, texts, vectors):
    source, sink = Files(texts, chunk=256), Files(f"{vectors}/{{id}}.parquet")
    return client.run("embed", source, "meaning.embed", into=sink, direct=True, max_failures=None)


def search(client, vectors, question, count=3):
    wanted = client.call("meaning.vector", question, returns=numpy.ndarray)
    query = "SELECT text FROM read_parquet(?) ORDER BY list_cosine_similarity(vector, ?::FLOAT[]) DESC LIMIT ?"
    with duckdb.connect() as database:
        rows = database.execute(query, [f"{vectors}/*.parquet", wanted.tolist(), count]).fetchall()
    return [text for (text,) in rows]


if __name__ == "__main__":
    texts, vectors, *words = sys.argv[1:]
    with Client(ready_timeout=300) as client:
        for failure in embed_files(client, texts, vectors).failures():
            print(f"skipped {failure.id}: {failure.error}", file=sys.stderr)
        print(*search(client, vectors, " ".join(words)), sep="\n")
