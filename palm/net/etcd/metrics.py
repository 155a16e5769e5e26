"""Reads etcd's storage quota from its Prometheus metrics, because the API reports it only since etcd 3.6."""

from __future__ import annotations

import re
import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from palm.net.etcd.settings import EtcdSettings

MAX_RESPONSE_BYTES = 4 * 2**20  # etcd's metrics take about 150 kB
_QUOTA = re.compile(rb"^etcd_server_quota_backend_bytes (\d[\d.e+]*)$", re.MULTILINE)


def read_quota_bytes(settings: EtcdSettings, target: str) -> int:
    """Return the quota of the member at `target`, or 0 if it has none or does not tell. Blocks."""
    try:
        with closing(_connect(settings, target)) as connection:
            connection.request("GET", "/metrics")
            found = _QUOTA.search(connection.getresponse().read(MAX_RESPONSE_BYTES))
        return int(float(found[1])) if found else 0
    except (OSError, HTTPException, ValueError, OverflowError):
        return 0


def _connect(settings: EtcdSettings, target: str) -> HTTPConnection:
    if not settings.secure:
        return HTTPConnection(target, timeout=settings.timeout_s)
    context = ssl.create_default_context(cafile=settings.ca or None)
    if settings.cert:
        context.load_cert_chain(settings.cert, settings.key)
    return HTTPSConnection(target, timeout=settings.timeout_s, context=context)
