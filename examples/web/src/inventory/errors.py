"""The answers with which the service rejects a call. The gateway responds with their status."""

import palm


class NotLoggedIn(palm.ApplicationError):
    status = 401


class NotFound(palm.ApplicationError):
    status = 404


class NameTaken(palm.ApplicationError):
    status = 409


class OutOfStock(palm.ApplicationError):
    status = 409
