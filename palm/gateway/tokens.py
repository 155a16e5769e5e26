"""Bearer tokens and their scopes. There are separate scopes for viewing a cluster, for calling its functions and for
operating it.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Mapping
from enum import Flag, auto

from palm.core.route import RouteText, parse_route
from palm.core.text.encodings import decoded
from palm.errors import BadRequest, Forbidden


class Scope(Flag):
    """The rights that a token grants, or that a route requires."""

    NONE = 0
    READ = auto()
    """The right to view the dashboard, the instances and the metrics."""
    CALL = auto()
    """The right to call functions."""
    OPERATE = auto()
    """The right to change the state of the cluster, and to see the payloads of dead letters."""
    ALL = READ | CALL | OPERATE


OPTIONS = {
    Scope.READ: "--read-token-file",
    Scope.CALL: "--call-token-file",
    Scope.OPERATE: "--operator-token-file",
    Scope.ALL: "--token-file",
}
"""Maps each scope to the command-line option of `palm gateway` that supplies the scope's token."""


class Tokens:
    """The bearer tokens that a gateway accepts. If no tokens are configured, every request has all rights.

    Args:
        files: The token file for each scope. An operator token also grants the read scope.

    Raises:
        BadRequest: A file does not contain a token, or two files contain the same token.
    """

    def __init__(self, files: Mapping[Scope, str]) -> None:
        self._files = files
        self._tokens: dict[Scope, bytes] = {}
        self._scopes: dict[bytes, Scope] = {}
        self._use({scope: read_token(file).encode() for scope, file in files.items()})
        self._regular_files = {scope: file for scope, file in files.items() if os.path.isfile(file)}
        """The files that can be read again, unlike pipes."""

    def reload(self) -> None:
        """Read the files again. Raises BadRequest if one cannot be used, in which case its last token stays valid."""
        tokens, errors = dict(self._tokens), []
        for scope, file in self._regular_files.items():
            try:
                tokens[scope] = read_token(file).encode()
            except BadRequest as error:
                errors.append(error)
        self._use(tokens)
        if errors:
            raise errors[0]

    def _use(self, tokens: dict[Scope, bytes]) -> None:
        scopes: dict[bytes, Scope] = {}
        for scope, token in tokens.items():
            if token in scopes:
                option = f"{OPTIONS[scope]} {self._files[scope]}"
                raise BadRequest(f"{option} repeats the token of another file: give each its own token")
            scopes[token] = scope | Scope.READ if Scope.OPERATE in scope else scope
        self._tokens, self._scopes = tokens, scopes

    @property
    def are_required(self) -> bool:
        return bool(self._scopes)

    def scopes_of(self, authorization: str) -> Scope:
        """Return the scopes that an `Authorization` header grants: `Scope.NONE` if the token is missing or wrong."""
        if not self._scopes:
            return Scope.ALL
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer":
            return Scope.NONE
        presented = token.strip().encode(errors="replace")
        return next(
            (scope for known, scope in self._scopes.items() if hmac.compare_digest(presented, known)), Scope.NONE
        )


def require_scope(granted: Scope, required: Scope, action: str) -> None:
    """Raise Forbidden unless `granted` includes `required`. `action` describes the request in the error message, for
    example "calling functions".
    """
    if required not in granted:
        raise Forbidden(f"this token does not allow {action}: use the token from the gateway's {OPTIONS[required]}")


def require_route(granted: Scope, route: RouteText) -> None:
    """Raise Forbidden unless `granted` allows calling every stage of `route`.

    PALM's built-in functions expose a server's logs and key-value store. Calling any built-in function other than
    `_ping` therefore requires a token with all scopes.
    """
    if granted == Scope.ALL:
        return
    require_scope(granted, Scope.CALL, "calling functions")
    for stage in parse_route(route):
        if stage.function.startswith("_") and stage.function != "_ping":
            require_scope(granted, Scope.ALL, f"calling the built-in function {stage}")


def read_token(file: str) -> str:
    """Read a token from a file. Raises BadRequest if the file does not contain one."""
    try:
        with open(file, "rb") as stream:
            token = decoded(stream.read()).encode().decode("ascii").strip()
    except OSError as error:
        raise BadRequest(f"cannot read the token file {file}: {error.strerror}") from error
    except UnicodeDecodeError:  # not chained: the exception holds the file's content
        raise BadRequest(f"{file} does not contain a token: it has non-ASCII characters") from None
    if not token or not token.isprintable() or " " in token:
        raise BadRequest(f"{file} does not contain a token: write one line without spaces (openssl rand -hex 32)")
    return token
