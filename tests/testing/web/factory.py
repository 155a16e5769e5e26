"""A WSGI application whose factory assigns new objects to globals, and stores others inside globals."""

from types import SimpleNamespace

cache = None
outbox = None
outbox_alias = None
extension = SimpleNamespace()
services = {}


def create_app():
    global cache, outbox, outbox_alias
    cache = []
    outbox = outbox_alias = []
    extension.visits = []
    services["visits"] = []
    return _handle


def _handle(environ, start_response):
    visits = {"/": cache, "/attribute": extension.visits, "/item": services["visits"]}[environ["PATH_INFO"]]
    visits.append(environ["PATH_INFO"])
    outbox_alias.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [b"%d" % len(visits)]
