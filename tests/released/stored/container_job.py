"""Jobs on a stand-in for Azure, which has each container as a folder in the current directory.

As a program, it runs one job with whichever release is imported, with the arguments of `load` as JSON.
"""

import json
import re
import sys

import fsspec
from fsspec.implementations.local import LocalFileSystem

import palm


class Azure(LocalFileSystem):
    protocol = "abfss"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(re.sub(r"abfss://|@account", "", path))


class Rows(palm.RegisteredServer):
    def same(self, row: dict) -> dict:
        return row


def load(client, name="job", source="shop", sink="lake", continues=None, **options):
    files = palm.Files(f"abfss://{source}@account/in/*.jsonl", incremental=True, continues=continues)
    return client.run(
        name, files, "rows.same", into=palm.Files(f"abfss://{sink}@account/out/{{id}}.parquet"), **options
    )


if __name__ == "__main__":
    fsspec.register_implementation("abfss", Azure, clobber=True)
    with palm.Client(sys.argv[-1], journal="journal.db") as client:
        load(client, **json.loads(sys.argv[1]))
