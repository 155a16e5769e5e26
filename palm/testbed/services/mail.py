"""A mail server on aiosmtpd. Like the simulated one, it offers TLS, accepts every password, and forwards nothing."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from email.message import EmailMessage
from pathlib import Path
from weakref import WeakSet

import trustme
from aiosmtpd.smtp import DATA_SIZE_DEFAULT, SMTP, AuthResult, Envelope, Session

from palm.sim.services.service import LOOPBACK
from palm.sim.services.smtp import parse_mail

# aiosmtpd logs a warning for each login, and a traceback for a client that is killed during a handshake.
logging.getLogger("mail.log").setLevel(logging.CRITICAL)


def make_tls_context(bundle: Path, trusted: str | None) -> ssl.SSLContext:
    """Create a certificate for loopback. Write its authority to `bundle`, with those that clients trust so far."""
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(LOOPBACK).configure_cert(context)
    others = Path(trusted or ssl.get_default_verify_paths().cafile or "")
    bundle.write_bytes(authority.cert_pem.bytes() + (others.read_bytes() if others.is_file() else b""))
    return context


@asynccontextmanager
async def mail_server(port: int, tls: ssl.SSLContext, *, starts_with_tls: bool) -> AsyncIterator[list[EmailMessage]]:
    """Serve SMTP on the running event loop, and yield the list to which received messages are added."""
    inbox, connections = _Inbox(), WeakSet[SMTP]()

    def accept() -> SMTP:
        connection = _Connection(
            inbox,
            hostname="mail",  # the default needs a DNS lookup
            enable_SMTPUTF8=True,
            tls_context=None if starts_with_tls else tls,
            auth_require_tls=False,
            authenticator=lambda *login: AuthResult(success=True),
        )
        connections.add(connection)
        return connection

    loop = asyncio.get_running_loop()
    server = await loop.create_server(accept, LOOPBACK, port, ssl=tls if starts_with_tls else None)
    try:
        yield inbox.messages
    finally:
        server.close()
        for connection in connections:
            if connection.transport is not None:
                connection.transport.close()


class _Connection(SMTP):
    line_length_limit = DATA_SIZE_DEFAULT  # the simulated server accepts long lines, as most real ones do


class _Inbox:
    def __init__(self) -> None:
        self.messages: list[EmailMessage] = []

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:
        self.messages.append(parse_mail(envelope.original_content or b"", envelope.rcpt_tos))
        return "250 OK"
