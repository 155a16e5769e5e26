"""The gateway's TLS certificate, which can be renewed while the gateway runs."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

from palm.errors import BadRequest


class Certificate:
    """A certificate and its private key. Raises BadRequest if their files cannot be used.

    Attributes:
        context: A TLS context that gives each new connection the certificate that was loaded last.
        pair: The contents of the key's file and of the certificate's.
    """

    def __init__(self, cert_file: str, key_file: str) -> None:
        self._cert_file, self._key_file = cert_file, key_file or cert_file
        self.context = self._current = self._load(password=None)
        self.context.sni_callback = self._on_client_hello
        self._is_regular = os.path.isfile(self._cert_file) and os.path.isfile(self._key_file)  # unlike a pipe
        self.pair = self._read() if self._is_regular else (b"", b"")

    def reload(self) -> None:
        """Load the files again if they have changed. Raises BadRequest, and changes nothing, if they cannot be used."""
        if self._is_regular and (pair := self._read()) != self.pair:
            context = self._load(password="")  # nobody is there to answer a prompt
            if self._read() == pair:  # otherwise the files are still being replaced
                self._current, self.pair = context, pair

    def _on_client_hello(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, context: object) -> None:
        connection.context = self._current

    def _load(self, password: str | None) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self._cert_file, self._key_file, password)
        except OSError as error:
            raise self._unusable(error) from error
        return context

    def _read(self) -> tuple[bytes, bytes]:
        try:
            return Path(self._key_file).read_bytes(), Path(self._cert_file).read_bytes()
        except OSError as error:
            raise self._unusable(error) from error

    def _unusable(self, error: OSError) -> BadRequest:
        return BadRequest(f"the certificate {self._cert_file} or its key cannot be used: {error}")
