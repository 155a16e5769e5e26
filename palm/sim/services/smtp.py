"""A simulated mail server, which accepts every sender, recipient and password."""

from __future__ import annotations

import re
from email import message_from_bytes, policy
from email.message import EmailMessage
from functools import partial

from palm.sim.services.service import Client, ServiceRequest

_REPLIES = {
    b"EHLO": b"250-mail\r\n250-STARTTLS\r\n250-AUTH PLAIN\r\n250-8BITMIME\r\n250 SMTPUTF8",
    b"STARTTLS": b"220 ready",
    b"AUTH": b"235 accepted",
    b"DATA": b"354 end with a dot",
    b"QUIT": b"221 bye",
    **dict.fromkeys((b"HELO", b"MAIL", b"RCPT", b"RSET", b"NOOP"), b"250 OK"),
}


def parse_mail(content: bytes, recipients: list[str]) -> EmailMessage:
    """Return a received message as tests see it. The header `X-RcptTo` lists all recipients, including Bcc."""
    message = message_from_bytes(content.replace(b"\r\n", b"\n"), policy=policy.default)
    message["X-RcptTo"] = ", ".join(recipients)
    return message


class SmtpSession:
    """Parses the commands of one connection. Implements `palm.sim.services.service.Session`.

    Only the end of a message is a step, because the commands before it change nothing.
    """

    def __init__(self, outbox: list[EmailMessage], client: Client) -> None:
        self._outbox = outbox
        self._client = client
        self._unparsed = bytearray()
        self._recipients: list[str] = []
        self._is_in_data = False
        client.reply(b"220 mail ESMTP\r\n")

    def parse(self, data: bytes) -> ServiceRequest | None:
        self._unparsed += data
        if not self._unparsed.endswith(b"\r\n.\r\n" if self._is_in_data else b"\r\n"):
            return None
        text, self._unparsed = bytes(self._unparsed), bytearray()
        return self._message(text) if self._is_in_data else self._command(text)

    def close(self) -> None:
        """Do nothing. A message that was not completed is discarded."""

    def _command(self, line: bytes) -> ServiceRequest:
        verb = line.strip().partition(b" ")[0].upper()
        self._is_in_data = verb == b"DATA"
        if verb == b"MAIL":
            self._recipients = []
        elif verb == b"RCPT":
            self._recipients.append(line.partition(b"<")[2].rpartition(b">")[0].decode(errors="replace"))
        return ServiceRequest(
            "", False, partial(self._client.reply, _REPLIES.get(verb, b"502 not implemented") + b"\r\n", "")
        )

    def _message(self, text: bytes) -> ServiceRequest:
        self._is_in_data = False
        message = parse_mail(re.sub(rb"(?m)^\.", b"", text.removesuffix(b".\r\n")), self._recipients)
        description = f"mail to {', '.join(self._recipients)}: {message['Subject'] or ''}"
        return ServiceRequest(description, True, partial(self._deliver, message))

    def _deliver(self, message: EmailMessage) -> None:
        self._outbox.append(message)
        self._client.reply(b"250 OK\r\n", "250 OK")
