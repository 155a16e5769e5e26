"""The smallest worker and the smallest calling script of each system."""

from __future__ import annotations

from typing import NamedTuple


class Programs(NamedTuple):
    """A system's programs. They find their broker, registry or server through environment variables.

    Attributes:
        modules: The modules that the system needs.
        worker: Python's arguments that start one process to run the function.
        app: The file `app.py`, which defines the function.
        call: A script that makes one call, and waits if the worker has not started yet.
    """

    modules: tuple[str, ...]
    worker: tuple[str, ...]
    app: str
    call: str


PALM = Programs(
    ("palm",),
    ("-m", "palm", "run", "app.py:App"),
    """
import palm

class App(palm.RegisteredServer):
    def echo(self, message):
        return message
""",
    """
import palm

with palm.Client() as client:
    assert client.call("app.echo", b"hello") == b"hello"
""",
)

PEERS = {
    "Celery": Programs(
        ("celery", "redis"),
        ("-m", "celery", "--quiet", "--app=app", "worker", "--pool=solo", "--without-gossip", "--without-mingle"),
        """
import os, celery

app = celery.Celery("app", broker=os.environ["REDIS"], backend=os.environ["REDIS"])

@app.task
def echo(message):
    return message
""",
        """
from app import echo

assert echo.delay("hello").get() == "hello"
""",
    ),
    "Dramatiq": Programs(
        ("dramatiq", "redis"),
        ("-m", "dramatiq", "app", "--processes=1"),
        """
import os, dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=os.environ["REDIS"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["REDIS"])))
dramatiq.set_broker(broker)

@dramatiq.actor(store_results=True)
def echo(message):
    return message
""",
        """
from app import echo

assert echo.send("hello").get_result(block=True, timeout=60_000) == "hello"
""",
    ),
    "grpcio": Programs(
        ("grpc",),
        ("app.py",),
        """
import os, grpc
from concurrent.futures import ThreadPoolExecutor

handlers = {"Echo": grpc.unary_unary_rpc_method_handler(lambda message, context: message)}
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("App", handlers)])
server.add_insecure_port(os.environ["ADDRESS"])
server.start()
server.wait_for_termination()
""",
        """
import os, grpc

options = [(f"grpc.{name}_reconnect_backoff_ms", 100) for name in ("initial", "max")]
with grpc.insecure_channel(os.environ["ADDRESS"], options) as channel:
    assert channel.unary_unary("/App/Echo")(b"hello", wait_for_ready=True, timeout=60) == b"hello"
""",
    ),
}
