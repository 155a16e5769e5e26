"""Parts are cut into batches of whole lines, and a part in a bucket is downloaded once."""

from __future__ import annotations

import io
from unittest.mock import patch

from fsspec.spec import AbstractBufferedFile
from hypothesis import example, given
from hypothesis import strategies as st

from palm.connectors.files.formats import line_batches

BATCH_BYTES = 16
BLOCK_BYTES = 100


class RemoteFile(AbstractBufferedFile):
    """Has the cache that the files of s3fs and gcsfs have."""

    def __init__(self, content):
        self.content, self.downloaded_bytes = content, 0
        super().__init__(None, "part", block_size=BLOCK_BYTES, size=len(content))

    def _fetch_range(self, start, end):
        self.downloaded_bytes += len(self.content[start:end])
        return self.content[start:end]


@given(st.lists(st.integers(0, 2 * BLOCK_BYTES), max_size=50))
@example([10] * 50)
def test_each_byte_is_downloaded_once_and_each_batch_ends_with_a_line(lengths):
    remote = RemoteFile(b"\n".join(b"x" * length for length in lengths))
    with patch.object(line_batches, "_BATCH_BYTES", BATCH_BYTES):
        batches = list(line_batches.batches_of_lines([lambda: remote]))
    local = io.BytesIO(remote.content)
    assert batches == list(iter(lambda: local.read(BATCH_BYTES) + local.readline(), b""))
    assert remote.downloaded_bytes == len(remote.content)
