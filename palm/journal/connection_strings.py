"""Parses PostgreSQL connection strings, and removes their passwords for use in messages."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from palm.errors import BadRequest

_SECRETS = ("password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key")
_USER_PASSWORD = re.compile(r"^(postgresql://[^:/@]*):[^/@]*(?=@)")
_QUERY_PARAMETER = re.compile(r"(?<=[?&])([^?&=]*)=[^&]*")

_UNESCAPED_PASSWORD = re.compile(r"postgresql://[^/@?]*(:[^@/]*@[^=]*@|(@[^/]*)?:[^/]*/[^=]*@|@[^/?]*@)")
"""Matches a URL with a raw `@` or `/` in its user or password. libpq would take a part of the password for the host,
port or database, and show that part in its errors.
"""


def parse_connection_string(text: str) -> tuple[dict[str, Any], str]:
    """Return the parameters in a `postgresql://` URL or a string of keywords, and the string without its passwords.

    Raises BadRequest if the string is invalid. The error does not quote the string, because the password in an invalid
    string cannot be found reliably.
    """
    try:
        parameters = conninfo_to_dict(text)
    except (psycopg.Error, UnicodeError):
        parameters = None
    if parameters is None or _UNESCAPED_PASSWORD.match(text) or "://" in str(parameters.get("dbname")):
        raise BadRequest(
            "the journal is not a valid PostgreSQL URL or connection string: "
            "use postgresql://user:password@host/database with special characters percent-encoded, "
            "or host=... dbname=... with quotes around values that have spaces"
        )
    if text.startswith("postgresql://"):
        return parameters, _QUERY_PARAMETER.sub(_mask_parameter, _USER_PASSWORD.sub(r"\1", text))
    return parameters, make_conninfo("", **parameters | {key: "***" for key in _SECRETS if key in parameters})


def _mask_parameter(match: re.Match[str]) -> str:
    return f"{match[1]}=***" if unquote(match[1]).strip() in _SECRETS else match[0]
