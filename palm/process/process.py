"""One server process in the real world: event loop, host, signals, and its part in the development registry.

`palm run` and `python server.py run` both call `serve_process`. The first signal drains; a second Ctrl-C stops at once.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
import sys
import threading
import time
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Callable

from palm.core.kinds import traits_of
from palm.core.peers.address import is_loopback, without_key
from palm.core.text.names import check_name
from palm.errors import BadRequest, NameTaken, PalmError, StorageError
from palm.net.children.child_main import ChildLife, ChildPipes
from palm.net.children.external import ExternalAdapter
from palm.net.children.process import ChildProcess
from palm.net.children.python import Python
from palm.net.client_world import NetWorld
from palm.net.etcd.settings import EtcdSettings
from palm.net.host import NetHost
from palm.net.recording import RecordedSteps, Tape
from palm.net.system import forks
from palm.net.system.allocator import keep_large_blocks
from palm.net.threads import green_threads
from palm.net.threads.main_thread import MainThread, Signals
from palm.observe.machine import shared_by
from palm.ports.child import Child, ChildConfig, Parent
from palm.ports.storage import Storage
from palm.process.blame import make_server
from palm.process.dev_registry import DevRegistry
from palm.process.endpoints import DEFAULT_ENDPOINT, ip_for_others
from palm.process.health import Checked
from palm.process.namesakes import tell_of_namesakes
from palm.process.notify import READY, STOPPING, notify
from palm.process.palm_command import environment
from palm.process.parent import PARENT
from palm.process.program import Program, ignoring_user_folder
from palm.process.stopping import SIGNALS, stop_signal_handler, stop_signals
from palm.process.terminal import identify, print_in_background, say, settle
from palm.runtime.security.secure_listener import SecureListener
from palm.runtime.server_instance import ServerInstance, ServingSettings
from palm.runtime.user_code.functions import functions_of, hooks_of, listed_by_default
from palm.runtime.user_code.hooks import lifecycle_of
from palm.runtime.user_code.options import options_of
from palm.runtime.user_code.process_context import ProcessContext, at_hand, bind
from palm.server.answers import answered

SWITCH_INTERVAL_S = 1e-4
"""With Python's default of 5 ms, a busy function slows the protocol's thread to 92 round trips a second instead of
2,900."""

MISUSED = 2
"""The exit code where the server's class, its name or the command line is wrong, so that starting it again would change
nothing."""

END_S = 15.0
"""How long PALM may take to end the process once it serves nobody. Child processes have 10 s of that for their
`on_stop`."""

log = logging.getLogger("palm.server")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """All options of a server process except its class. `etcd` empty: the local default, or a development registry."""

    name: str
    program: Program = Program()
    """Where the class comes from. Child processes run that program again."""
    functions: tuple[str, ...] = ()
    etcd: tuple[str, ...] = ()
    namespace: str = "palm"
    ip: str = ""
    port: int = 0
    advertise: str = ""
    db: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    ca: str = ""
    cert: str = ""
    key: str = ""
    drain_s: float = 30.0
    record: str = ""
    """The file to which a recording for `palm calibrate` is appended."""

    def __post_init__(self) -> None:
        check_name("server", self.name)
        check_name("namespace", self.namespace)

    def etcd_settings(self) -> EtcdSettings:
        return EtcdSettings(
            endpoints=self.etcd or (DEFAULT_ENDPOINT,),
            user=self.user,
            password=self.password,
            ca=self.ca,
            cert=self.cert,
            key=self.key,
        )


def serve_process(server: Callable[[], object], options: ServerOptions, dev_registry: DevRegistry) -> int:
    """Serve until told to stop. Returns the exit code: 0 drained, 1 it could not start or failed, MISUSED, 3 not
    drained in time."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    keep_large_blocks()
    if (refusal := green_threads.refusal()) is not None:
        return _refused(refusal)
    print_in_background()
    main = MainThread()
    try:
        made = make_server(server)
    except PalmError as error:
        code = _refused(error)
        settle()
        return code
    signals = Signals(stop_signals())
    forks.guard(signals.let_go, signals.numbers)
    code = main.run(lambda: _serve(made, options, main, signals, dev_registry))
    signals.let_go()
    return code


def _refused(error: Exception) -> int:
    say(f"palm: {error}", logging.ERROR)
    return MISUSED if isinstance(error, BadRequest | NameTaken) else 1


async def _serve(
    server: object, options: ServerOptions, main: MainThread, signals: Signals, dev_registry: DevRegistry
) -> int:
    try:
        return await _serve_until_told(server, options, main, _on_signals(signals), dev_registry)
    except (PalmError, OSError) as error:
        code = _refused(error)
        _end_soon(code)
        return code
    finally:
        dev_registry.stand_down()
        settle()


async def _serve_until_told(
    server: object, options: ServerOptions, main: MainThread, stop: asyncio.Future[None], dev_registry: DevRegistry
) -> int:
    with ignoring_user_folder():
        from palm.net.etcd.registry import EtcdRegistry
        from palm.net.zmq.keys import KeyPair
        from palm.net.zmq.transport import TransportSettings, ZmqTransport

    if options.db:
        try:
            os.makedirs(options.db, exist_ok=True)
        except OSError as error:
            why = f"--db {options.db} cannot be made: {error.strerror}"
            raise StorageError(f"{why} (name a directory on a disk that has room, and is yours to write)") from error
    _equip(server, options.db)
    functions = functions_of(server, options.functions or listed_by_default(server))
    dev_registry.stand_by()
    stop.add_done_callback(lambda _: dev_registry.stand_down())
    settings = options.etcd_settings()
    ip = options.ip.strip("[]") or await ip_for_others(settings)
    listening = TransportSettings(bind_host=ip, bind_port=options.port, advertise_host=options.advertise or None)
    keys = KeyPair()
    transport = ZmqTransport(keys.peer, listening, keys)
    identify(options.name, transport.peer)
    inside = _inside(options)
    storage = _storage(options)
    tape = Tape(options.record, server=options.name) if options.record else None
    host = NetHost(socket.gethostname(), transport, EtcdRegistry(settings), tape, main)
    serving = ServerInstance(
        host,
        options.name,
        functions,
        ServingSettings(
            cluster=options.namespace,
            traits=traits_of(server),
            drain_s=options.drain_s,
            pid=os.getpid(),
        ),
        instrument=None if tape is None else RecordedSteps(tape),
        log=log.info,
        warn=log.warning,
        storage=storage,
        lifecycle=lifecycle_of(server),
        hooks=hooks_of(server),
        on_retire=partial(_set, stop),
        inside=inside,
        start_child=partial(_start_child, options, inside, max(map(_children, functions.values()))),
        guarding=SecureListener(host, transport, options.namespace, log.info, log.warning),
    )
    bind(server, inside)
    if tape is not None:
        tape.start()
    checked = Checked(options.name, transport.peer, stop.done)
    try:
        address = await serving.start()
        # Modules, models and tables stay. Python's collector would go through them again and again, and no thread runs
        # meanwhile: heartbeats wait for 0.1 s where a server holds a million lists.
        gc.freeze()
        say(
            f"palm: {options.name} ({', '.join(functions)}) serves at {without_key(address)[0]} as {transport.peer}, "
            f"registry {','.join(settings.endpoints)}, namespace {options.namespace}"
        )
        if not without_key(address)[1] and not is_loopback(ip):
            say(
                f"palm: {options.name} is open: whoever reaches that port may call it, use its store and have it drain "
                "(`palm secure on` lets in members only)"
            )
        await asyncio.to_thread(settle)  # who hears that it is ready may look for that line
        await checked.start()
        forks.part_with(checked.path)
        notify(READY)
        telling = host.spawn(tell_of_namesakes(host.registry, options.namespace, options.name, functions), "namesakes")
        host.failed.add_done_callback(lambda failed: _set(stop))
        await stop
        telling.cancel()
        if host.failed.done():
            say(f"palm: {options.name} stops after an error of PALM's own: {host.failed.result()!r}", logging.ERROR)
            return 1
        say(f"palm: {options.name} drains: {serving.node.in_flight} in flight (Ctrl-C again stops at once)")
        notify(STOPPING)
        drained = await serving.drain()
        if drained:
            say(f"palm: {options.name} is drained")
        else:
            say(f"palm: {options.name} gave up draining after {options.drain_s:g} s", logging.WARNING)
        code = 0 if drained else 3
        _end_soon(code)
        return code
    finally:
        checked.close()
        await serving.aclose()
        if tape is not None:
            tape.close()


def _end_soon(code: int) -> None:
    """End the process with this code if PALM does not end after `END_S`. User code has all the time that it needs: what
    its threads and its `atexit` functions do may matter."""
    loop = asyncio.get_running_loop()

    def end() -> None:
        time.sleep(END_S)
        if threads := [one for one in threading.enumerate() if _is_of_user(one)]:
            names = ", ".join(one.name for one in threads)
            say(
                f"palm: all is done but for your own threads, and the process ends after them: {names} "
                "(make them daemons, or end them in on_stop; Ctrl-C ends all)",
                logging.WARNING,
            )
        for one in threads:
            one.join()
        # Python waits for those of `asyncio.to_thread`, too. Their functions have had their time.
        left = [one.name for one in threading.enumerate() if one.name.startswith("asyncio_")]
        if loop.is_closed() and not left:
            return
        waits = ", ".join(left + [one.get_name() for one in asyncio.all_tasks(loop)])
        say(f"palm: ended by force, as this did not end in {END_S:g} s: {waits or 'the event loop'}", logging.ERROR)
        settle()
        os._exit(code)

    threading.Thread(target=end, name="palm-end", daemon=True).start()


def _is_of_user(thread: threading.Thread) -> bool:
    """Python waits for it at the end, and neither PALM nor asyncio has started it."""
    return not thread.daemon and thread is not threading.main_thread() and not thread.name.startswith("asyncio_")


def _equip(server: object, db: str) -> None:
    """Set `self.db`, unless `__init__` has made something else of that name: a connection to a database."""
    if db and isinstance(getattr(server, "db", None), str | None):
        object.__setattr__(server, "db", db)


def _inside(options: ServerOptions) -> ProcessContext:
    settings = options.etcd_settings()
    return ProcessContext(
        lambda name: NetWorld(
            settings,
            cluster=options.namespace,
            name=f"{options.name}-{name}",
            log=log.info,
            on_behalf=options.name,
        )
    )


def _children(function: Callable[..., object]) -> int:
    """How many child processes the function may have."""
    return options_of(function).concurrency or 1 if options_of(function).process else 1


def _start_child(options: ServerOptions, inside: ProcessContext, most: int, duty: ChildConfig, parent: Parent) -> Child:
    """`most`: how many there may be."""
    surroundings = {**shared_by(most), **environment(), PARENT: ""}  # it has its own way of ending with us
    if options.program.command:
        begun = options.program.begun.pop() if options.program.begun else None
        adapter = ExternalAdapter(duty, partial(answered, inside), options.db, begun)
        return ChildProcess(options.program.command, surroundings, adapter, parent)
    birth = duty, logging.getLogger().getEffectiveLevel(), options
    return ChildProcess([sys.executable, "-P", "-m", "palm.cli.child"], surroundings, Python(birth), parent)


def run_as_child(run: Callable[[Program, Callable[[Callable[[], object]], int]], int]) -> int:
    """The main function of a child process. `run` runs the program of its parent, and serves its class."""
    for number in SIGNALS:
        signal.signal(number, _ignore_stop_signals)
    life = ChildLife(ChildPipes(*map(int, sys.argv[1:])))
    options: ServerOptions = life.settings

    def make(server_class: Callable[[], object]) -> object:
        server = make_server(server_class)
        _equip(server, options.db)
        inside = _inside(options)
        inside.server = options.name
        inside.marks = at_hand(partial(life.voice.say, "marked"))
        bind(server, inside)
        return server

    try:
        return run(options.program, lambda server_class: life.serve(lambda: make(server_class)))
    except PalmError as error:
        return life.fail(error)


def _ignore_stop_signals(number: int, frame: FrameType | None) -> None:
    """Ignore signals to stop: service managers send them to each process of a unit, and the parent ends this one."""


def _storage(options: ServerOptions) -> Storage | None:
    """The storage for the copy of the store. LMDB is imported only where it is used."""
    if not options.db:
        return None
    with ignoring_user_folder():
        from palm.net.storage import LmdbStorage

    return LmdbStorage(os.path.join(options.db, "store"), options.name)


def _on_signals(signals: Signals) -> asyncio.Future[None]:
    """A future that is done when the first SIGINT or SIGTERM comes. A second Ctrl-C ends the process at once."""
    stop: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def stop_at_once() -> None:
        say("palm: stopped at once")
        settle()
        os._exit(130)

    signals.tell(stop_signal_handler(lambda: _set(stop), stop_at_once))
    return stop


def _set(stop: asyncio.Future[None]) -> bool:
    """Returns False if it was set before."""
    if stop.done():
        return False
    stop.set_result(None)
    return True
