"""Reads etcd's database size and quota from its Prometheus metrics.

etcd's Status API is not always sufficient. The Status response includes the quota only since etcd 3.6, and etcd 3.5.30
allows only administrators to request the status. Reading the metrics does not require authentication.
"""

from __future__ import annotations

import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from palm.net.etcd.settings import EtcdSettings
from palm.ports.registry import StorageUsage

MAX_RESPONSE_BYTES = 4 * 2**20  # etcd's metrics take about 150 kB
_GAUGES = (b"mvcc_db_total_size_in_bytes", b"mvcc_db_total_size_in_use_in_bytes", b"server_quota_backend_bytes")


def read_usage(settings: EtcdSettings, target: str) -> StorageUsage | None:
    """Return the storage usage of the etcd member at the address `target`, or None if its metrics are unavailable. This
    function blocks during the HTTP request.
    """
    try:
        with closing(_connect(settings, target)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read(MAX_RESPONSE_BYTES)
        size, in_use, quota = (_gauge(text, name) for name in _GAUGES)
    except (OSError, HTTPException, ValueError, OverflowError):
        return None
    return StorageUsage(size_bytes=size, in_use_bytes=in_use, quota_bytes=max(0, quota))


def _gauge(text: bytes, name: bytes) -> int:
    """Return the value of one gauge from Prometheus metrics text. Raises `ValueError` if the gauge is missing."""
    return int(float(text.partition(b"\netcd_" + name + b" ")[2].partition(b"\n")[0]))


def _connect(settings: EtcdSettings, target: str) -> HTTPConnection:
    if not settings.secure:
        return HTTPConnection(target, timeout=settings.timeout_s)
    context = ssl.create_default_context(cafile=settings.ca or None)
    if settings.cert:
        context.load_cert_chain(settings.cert, settings.key)
    return HTTPSConnection(target, timeout=settings.timeout_s, context=context)
