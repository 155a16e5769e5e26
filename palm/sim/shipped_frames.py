"""Recognizes the frames of a shipped job whose content differs between two runs with the same seed.

Its splits hold the run's temporary folder, and its splits and file replies hold real modification times.
"""

from __future__ import annotations

from palm.core.message import Monitoring
from palm.core.text.names import SHIPPED
from palm.errors import BadFrame
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.monitoring import InterimAnswer, decode_monitoring
from palm.wire.shipping import FileReply

_FILE_ENVELOPE = encode_control(Monitoring(b""))
_STAGE_SUFFIX = f".{SHIPPED}".encode()


def varies_between_runs(parts: tuple[bytes, ...]) -> bool:
    """Whether a frame has a split, a block, an answer or a file reply. Only its routes and type decide."""
    if len(parts) == 2 and parts[0] == _FILE_ENVELOPE:
        return isinstance(decode_monitoring(parts[1]), FileReply | InterimAnswer)
    if not parts or parts[0].find(_STAGE_SUFFIX) < 0:  # this spares decoding almost all frames
        return False
    try:
        decoded = Codec().decode((parts[0], parts[1]) if len(parts) == 2 else (parts[0],))
    except BadFrame:  # such as the registry's traffic
        return False
    return isinstance(decoded, list) and any(batch.header.route[0].function == SHIPPED for batch in decoded)
