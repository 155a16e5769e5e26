"""A WSGI application whose factory assigns new objects to globals."""

cache = None
outbox = None
outbox_alias = None


def create_app():
    global cache, outbox, outbox_alias
    cache = []
    outbox = outbox_alias = []
    return _handle


def _handle(environ, start_response):
    cache.append(environ["PATH_INFO"])
    outbox_alias.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [b"%d" % len(cache)]
