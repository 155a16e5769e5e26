"""The classes that users subclass.

A server class is a plain object whose methods take and return bytes. Which of them may be called is decided when it is
run. Nothing here knows sockets or the registry: `palm run` and the simulator run these classes.
"""

from __future__ import annotations

import logging
from typing import Any, Awaitable, Literal, Mapping, MutableMapping, Sequence, TypeVar, overload

from palm.client.store import AsyncStore, AsyncStoreSession, Store, StoreSession
from palm.core.route import RouteText
from palm.core.text.names import check_name
from palm.runtime.user_code.envelope import CURRENT, Envelope, all_current, current
from palm.runtime.user_code.process_context import inside_of
from palm.server import nested

Value = TypeVar("Value")


class MessageLog(logging.LoggerAdapter[logging.Logger]):
    """Adds the present message to each line, if there is one."""

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        work = CURRENT.get()
        if work is None:
            return msg, kwargs
        message = Envelope(work, work.index)
        job = f"{message.client}/{message.job}"
        trace = message.trace.hex()
        of = {"palm_job": job, "palm_sequence": message.sequence, "palm_trace": trace}
        kwargs["extra"] = {**(kwargs.get("extra") or {}), **of}
        return f"[{job}:{message.sequence}{' ' if trace else ''}{trace}] {msg}", kwargs


class RegisteredServer:
    """A server whose functions every client of the cluster can call by `"name.function"`.

    A function is a method, `def` or `async def`, that takes one `bytes` and returns one `bytes`. If it yields, each
    value is a result; if it returns None, there is no result, and the message ends there. Plain functions of an
    instance run one at a time, so they may use `self` without locks. Coroutines run at the same time. If a function
    raises, its message fails: the caller gets `HandlerFailed`, and the rest of the job goes on.
    """

    kind = "RegisteredServer"

    db: Any
    """The directory of `palm run --db`; missing without it. Or what the class itself keeps there, as a connection."""

    @property
    def message(self) -> Envelope:
        """The message that the running function works on: client, job, sequence, part, attempt, deadline, trace."""
        return current()

    @property
    def messages(self) -> list[Envelope]:
        """The messages that a function with `@palm.function(batch=...)` works on, in the order of its payloads."""
        return all_current()

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger named after the class. Its lines carry job, sequence and trace id of the message."""
        return MessageLog(logging.getLogger(type(self).__name__))

    def on_start(self) -> Awaitable[None] | None:
        """Override it to prepare the instance before it takes messages. If it raises, the process says so and ends.

        Do not use `self.store` or call this server's own functions here: the instance does not serve yet. Fill the
        store in `on_term`.
        """
        return None

    def on_stop(self) -> Awaitable[None] | None:
        """Override it to clean up after the drain, within ten seconds. Not called when the process is killed."""
        return None

    def on_term(self, term: int) -> Awaitable[None] | None:
        """Override it to do something when this instance has become the leader of its server. Each new term is higher.

        Only one instance is called at a time, so this is the place to fill `self.store`.
        """
        return None

    @overload
    def call(
        self, route: RouteText, payload: object, *, returns: None = None, timeout: float | None = None
    ) -> bytes: ...

    @overload
    def call(
        self, route: RouteText, payload: object, *, returns: type[Value], timeout: float | None = None
    ) -> Value: ...

    @overload
    def call(self, route: RouteText, payload: object, *, returns: object, timeout: float | None = None) -> Any: ...

    def call(self, route: RouteText, payload: Any, *, returns: Any = None, timeout: float | None = None) -> Any:
        """Send one message to another server (`"server.function"`, or a list of stages) and return its result, or raise
        its error. Blocks this function, and nothing else in the process.

        The message has the trace id of the present one, and what is left of its deadline. `WaitTimeout` after `timeout`
        seconds (60) says where the message was last seen. A server with one instance cannot call itself: its plain
        functions run one at a time. `returns`: the type of the result if it is not bytes, as in `Client.call`.
        """
        return nested.call(self, route, payload, returns, timeout)

    @overload
    async def acall(
        self, route: RouteText, payload: object, *, returns: None = None, timeout: float | None = None
    ) -> bytes: ...

    @overload
    async def acall(
        self, route: RouteText, payload: object, *, returns: type[Value], timeout: float | None = None
    ) -> Value: ...

    @overload
    async def acall(
        self, route: RouteText, payload: object, *, returns: object, timeout: float | None = None
    ) -> Any: ...

    async def acall(self, route: RouteText, payload: Any, *, returns: Any = None, timeout: float | None = None) -> Any:
        """The same as `call`, for `async def` functions."""
        return await nested.acall(self, route, payload, returns, timeout)

    @property
    def store(self) -> Store:
        """The key-value store of this server, shared by all its instances and clients; see `palm.Store`. An operation
        blocks this function, and nothing else in the process, for at most what is left of the message's deadline."""
        return nested.store(self)

    @property
    def astore(self) -> AsyncStore:
        """The same as `store`, for `async def` functions."""
        return nested.astore(self)

    @property
    def session(self) -> StoreSession:
        """The keys of the session that the message was sent in (`client.job(..., session=NAME)`)."""
        return nested.store(self).session(_session_of(self.message))

    @property
    def asession(self) -> AsyncStoreSession:
        """The same as `session`, for `async def` functions."""
        return nested.astore(self).session(_session_of(self.message))

    def mark(self, name: str) -> None:
        """Note that the code has reached the point `name`. This writes a line to the log. In the simulator it is an
        event that a scenario can wait for (`when: {event: mark, name: NAME}`)."""
        inside_of(self).marks(check_name("mark", name))
        self.log.info("mark %s", name)


class ButterflyServer(RegisteredServer):
    """A `RegisteredServer` for work that needs several processes: run as many as there are cores or machines.

    The instances of one name elect a leader. The leader takes all messages and gives each worker as many as it can use;
    while it is alone, it works itself. If the leader is lost, another instance replaces it. If a worker is lost, others
    get its messages. So functions must not rely on which process runs them, nor on running only once.
    """

    kind = "ButterflyServer"


class ScatterGatherServer(ButterflyServer):
    """A parallel server that splits each message into parts, runs the function on all parts at the same time, and makes
    one answer of the results.

    Define `scatter(self, payload)`, which yields 1 to 65,536 parts, and `gather(self, results)`. `gather` gets a tuple
    with the function's result for each part, in the order of the parts, with None where there was no result. It returns
    one result, yields several, or returns None. Both run on any worker, and possibly more than once. Their type hints
    choose codecs, as those of functions do.

    `partial` says what happens to the message when a part fails. "fail": it fails, with the number of that part and the
    reason. "skip": `gather` gets the other results; if there are none, the message fails. "show": `gather` gets a
    `PartFailed` in the place of the part. A part that takes longer than `part_deadline` seconds after `scatter` has
    failed; None: only the deadline of the message counts.
    """

    kind = "ScatterGatherServer"
    partial: Literal["fail", "skip", "show"] = "fail"
    part_deadline: float | None = None


class ReduceServer(ButterflyServer):
    """A server whose functions make one payload of two: `def add(self, a, b)`. All messages of a job become one result
    for each key; with `every`, each `every` messages do.

    A function must be associative: f(f(a, b), c) = f(a, f(b, c)). The order of messages is kept, but they are combined
    in any grouping. `palm.testing.check_reduction` looks for a counterexample. A single message is its own result. When
    an instance is lost, its messages are combined again, and count once. Functions and `key` are plain methods.
    """

    kind = "ReduceServer"
    every: int | None = None

    def key(self, payload: Any) -> Any:
        """Override it to get a result for each key. Returns bytes, text, or a value of its type hint. None is a key
        like any other."""
        return None


class SourceServer(RegisteredServer):
    """A server with branches of the route behind it: `['a.split', [['b.left'], ['c.right']], 'd.join']`.

    What a function returns goes to every branch, as a copy. `yield 'name', payload` (or to return that pair) sends a
    result to one branch: the names are those of a mapping in the route, `{'even': ['b.left'], 'odd': ['c.right']}`, or
    each branch's first stage. None goes nowhere: the message, or this part of it, ends without a result.

    `outputs` may say which names a function uses, as `{"sort": ["even", "odd"]}`: then a route with other branches
    behind it is refused before its first message, where a name without a branch would fail each message that gets it.
    """

    kind = "SourceServer"
    outputs: Mapping[str, Sequence[str]] = {}


class SinkServer(RegisteredServer):
    """A server in which branches of the route meet. All messages of a job go to one of its instances.

    `join` says how. "arrival": one call for each part, as it comes. "order": the same, one at a time (coroutines, too)
    in the order in which the client sent the messages, the parts of each in the order of their paths; the sink must
    not stand in a branch, and its functions cannot have `retries` or a `concurrency` above 1. "zip": one call for each
    message that was split, with a tuple of all its parts in the order of their paths, None in the place of each that
    was filtered out; where no branches end in it, of all parts of the message.

    `consume` lets messages end here: what a function returns goes nowhere, and the message counts as delivered.
    """

    kind = "SinkServer"
    join: Literal["arrival", "order", "zip"] = "arrival"
    consume = False


def _session_of(message: Envelope) -> str:
    if not message.session:
        raise LookupError(
            f"message {message.sequence} of job {message.job} belongs to no session: the caller names one, as in "
            "client.job(payloads, route, session='NAME')"
        )
    return message.session
