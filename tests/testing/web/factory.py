"""A WSGI application whose factory assigns new objects to globals, and stores others inside globals."""

from types import SimpleNamespace

from sqlalchemy import StaticPool, create_engine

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


def create_app_with_database_in_memory():
    extension.engine = create_engine("sqlite://", poolclass=StaticPool)
    with extension.engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE visits (id INTEGER PRIMARY KEY)")
    return _insert_visit


def _insert_visit(environ, start_response):
    with extension.engine.begin() as db:
        id = db.exec_driver_sql("INSERT INTO visits DEFAULT VALUES").lastrowid
    start_response("200 OK", [])
    return [b"%d" % id]
