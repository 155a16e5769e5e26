"""Chooses the child process for each message of a function that stands for many tasks, as a Django worker's does.

Importing a task can fail, hang or crash, and must not decide the fate of other tasks. So only children import tasks,
and they report each task's options. A task starts only in a child that has *loaded* it.

The work is divided in two. `_find` says which child could run a task now, and changes nothing. `prepare` takes one step
towards such a child, by starting a process or having one load the task. The dispatcher claims only the tasks that
`can_start`, and calls `prepare` for the others, again and again. `_advance` does the same for all other work.

What is known about a module decides where it may be imported:

    module      when                                          imported
    new         no import has succeeded                       in one idle child at a time
    proven      an import has succeeded                       anywhere, even next to running tasks
    failed      an import has crashed, or has raised and      like a new one
                no child has the module
    exclusive   it has raised in one child, but another       only in a child that has it, if there is one
                has it or is importing it
    broken      `MAX_IMPORT_CRASHES` crashes in a row         nowhere for a while; its tasks are dead-lettered

Invariants:

- The first import of a module happens in a child that runs nothing else.
- A child answers one question (`_ask`) at a time.
- A claim never waits here, because its task is shown as running. If no child is ready, the claim is undone.

Everything runs on the instance's event loop, except that the dispatcher's thread also calls the methods under
"reading". They therefore copy a dict before they iterate over it, and their answers may be out of date.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, NamedTuple

from palm.ports.host import Host
from palm.runtime.children.pool import ChildPool, PooledChild
from palm.runtime.children.queue import MAX_ISOLATED_CALLS, ChildBatch
from palm.runtime.children.server import Loaded, question
from palm.runtime.user_code.declarations.options import MAX_RETRIES, Options

SLOW_IMPORT_NS = 10_000_000_000
"""How long later tasks wait for an import, so that they start in order."""

MAX_IMPORT_NS = 600_000_000_000
"""How long an import may take before its process is killed, which counts as a crash."""

MAX_IMPORT_CRASHES = 3
"""After this many crashes in a row, the tasks of a module are dead-lettered without another import."""

FAILURE_KEPT_NS = 5_000_000_000
CRASHES_KEPT_NS = 30_000_000_000
"""How long the outcome of an import that has raised, or keeps crashing, stands for that of another try."""

EXCLUSIVE_NS = 600_000_000_000
"""How long a module counts as one that only a single process can import. The failure may have had another cause."""

REFUSAL_NS = 20_000_000
"""How long claims are returned after one has found no child, so that those behind it do not overtake it."""

POLL_INTERVAL_NS = 1_000_000_000

_UNKNOWN = Options(process=True, shares_process=True, runs_to_completion=True, retries=MAX_RETRIES, retry_on=())
"""The options of a task that cannot be imported. It may ask for a retry."""


class Wanted(NamedTuple):
    """A task that needs a child. `has_crashed` means that a process has died while running it."""

    name: str
    has_crashed: bool = False


@dataclass
class _Module:
    children: set[PooledChild] = field(default_factory=set)
    """The children that have imported it."""
    loading: dict[PooledChild, int] = field(default_factory=dict)
    """The children that are loading one of its tasks, and since when."""
    is_proven: bool = False
    """Whether an import has ever succeeded."""
    has_failed: bool = False
    """Whether the latest import has crashed, or has raised while no child had the module."""
    exclusive_until: int = 0
    """Set when it has failed in one child and works in another, as when it opens a port."""
    crashes: int = 0
    """How many children have died while importing it, since the last success. The next two fields describe the last."""
    crashed_at: int = 0
    cause: str = ""


class NamedChildren:
    """Implements `palm.runtime.children.queue.Children` for a function with `Options.name_of`.

    Tasks without a timeout share one child, and any other has one to itself. In the methods that take `taken`, that
    collection has one entry for each earlier task of the same pass: the child that is meant for it.
    """

    def __init__(self, host: Host, pool: ChildPool, function: str, options: Options) -> None:
        assert options.name_of is not None
        self.has_prefetch = False
        """Whether a task with the option `prefetch` has been loaded."""
        self._host = host
        self._pool = pool
        self._function = function
        self._name_of = options.name_of
        self._concurrency = options.concurrency or 1
        self._shared: PooledChild | None = None
        self._modules = defaultdict[str, _Module](_Module)
        self._options: dict[str, Options] = {}
        self._loaded = defaultdict[str, dict[PooledChild, float]](dict)
        """For each name, the children that have loaded it or failed to, and until when that holds."""
        self._asking: dict[PooledChild, Callable[[Any], None]] = {}
        """The children that are answering a question, and the callback for each answer."""
        self._unresolved: list[tuple[list[str], Callable[[list[Options]], None]]] = []
        """The calls of `resolve` that are waiting for options: the names, and the callback."""
        self._waiting: list[ChildBatch] = []
        """The messages that have come from a client. A claim never waits here."""
        self._preloads: dict[str, Callable[[Any], None]] = {}
        self._reports: dict[str, str] = {}
        """The name of each task whose end has yet to be reported to a child, by the task's id."""
        self._refuses_until = 0
        self._is_polling = False
        pool.on_room, pool.on_exit = self._advance, self._on_exit

    @property
    def is_unable(self) -> bool:
        return self._pool.is_unable

    @property
    def is_reporting(self) -> bool:
        return bool(self._reports) or _ignore in list(self._asking.values())

    # -- reading ------------------------------------------------------------------------------------------------------

    def options_of(self, name: str) -> Options | None:
        """Return a task's options, or None if no child has tried to load it. `label` is empty if that has failed."""
        return _UNKNOWN if self._is_broken(name) else self._options.get(name)

    def prefetch_ns(self, name: str) -> int:
        """Return a task's `prefetch`, or 0 if it must not be claimed ahead. A `rate` spaces the claims themselves."""
        options = self.options_of(name)
        return 0 if options is None or options.rate else options.prefetch_ns

    def is_loaded(self, name: str) -> bool:
        """Whether the task could start in any slot that becomes free, without another child having to load it."""
        if self._may_share(Wanted(name)):
            return self._shared in self._loaded[name]
        return sum(child is not self._shared for child in list(self._loaded[name])) >= self._concurrency

    def can_start(self, tasks: Sequence[Wanted]) -> bool:
        """Whether there is a child for each of these tasks now."""
        taken: list[PooledChild] = []
        for task in tasks:
            if self._is_broken(task.name):  # it needs no child to be dead-lettered
                continue
            child = self._find(task, taken)
            if child is None:
                return False
            taken.append(child)
        return True

    def is_awaited(self, task: Wanted) -> bool:
        """Whether later tasks should wait until this one has a child. They do not if the delay is its own fault."""
        module, options = self._module(task.name), self._options.get(task.name)
        is_missing = options is not None and not options.label
        is_at_fault = task.has_crashed or is_missing or module.has_failed or self._is_exclusive(module)
        return not (is_at_fault or self._is_slow(module) or self._pool.start_error)

    def _module(self, name: str) -> _Module:
        return self._modules[name.rpartition(".")[0]]

    def _is_slow(self, module: _Module) -> bool:
        return any(self._host.now() - since > SLOW_IMPORT_NS for since in list(module.loading.values()))

    def _is_exclusive(self, module: _Module) -> bool:
        return self._host.now() < module.exclusive_until

    def _is_broken(self, name: str) -> bool:
        module = self._module(name)
        return module.crashes >= MAX_IMPORT_CRASHES and self._host.now() < module.crashed_at + CRASHES_KEPT_NS

    def _has_loaded(self, child: PooledChild, name: str) -> bool:
        """Whether the child has loaded the task, or has just failed to. It then runs the task to report the error."""
        return self._loaded[name].get(child, 0) > self._host.now()

    def _may_share(self, task: Wanted) -> bool:
        """Whether the task belongs in the shared child."""
        if self._pool.is_in_process:  # the stand-in is the only child
            return True
        options = self._options.get(task.name, _UNKNOWN)
        if self._concurrency > 1 and (task.has_crashed or options.at_most_once):
            return False  # a neighbour's crash would count against it
        module = self._module(task.name)
        if self._is_exclusive(module) and self._shared not in module.children:  # it could not be imported there
            return False
        return options.shares_process

    def _find(self, task: Wanted, taken: Collection[PooledChild] = ()) -> PooledChild | None:
        """Return a child that could start the task now, or None."""
        shared = self._shared  # read once, because the event loop may change it
        if self._may_share(task):
            if shared is not None and self._has_loaded(shared, task.name):
                return shared if self._has_room(shared, taken) else None
            is_importable = self._options.get(task.name, _UNKNOWN).label
            if is_importable:  # it waits for the shared child; only one that will fail may use any child
                return None
        if task.has_crashed:
            about_to_run_alone = sum(child is not shared for child in taken)
            if self._isolated_count() + about_to_run_alone >= MAX_ISOLATED_CALLS:
                return None
        for child in self._pool.idle:
            if child not in taken and self._has_loaded(child, task.name):
                return child
        return None

    def _has_room(self, shared: PooledChild, taken: Collection[PooledChild]) -> bool:
        is_asked = shared in self._asking
        if is_asked and not shared.calls:  # this may be the first import of a module
            return False
        busy = len(shared.calls) + sum(child is shared for child in taken) + is_asked
        return busy < self._concurrency

    def _isolated_count(self) -> int:
        """Return how many children are running a task that has been in a crash."""
        running = [child.work for child in self._pool.members]  # read once, because the event loop may clear it
        return sum(work is not None and work.crashes > 0 for work in running)

    # -- running ------------------------------------------------------------------------------------------------------

    def resolve(self, payloads: Sequence[Any], done: Callable[[list[Options]], None]) -> None:
        """Pass the options of these messages to `done`, at once if they are known."""
        names = list(map(self._name_of, payloads))
        if not self._try_to_resolve(names, done):
            self._unresolved.append((names, done))
            self._advance()

    def _try_to_resolve(self, names: list[str], done: Callable[[list[Options]], None]) -> bool:
        found = [options for options in map(self.options_of, names) if options is not None]
        if len(found) < len(names):
            return False
        done(found)
        return True

    def run(self, work: ChildBatch) -> None:
        """Start a message. If no child is ready for it, a client's message waits, and a claim is returned."""
        if not work.is_claim:
            self._waiting.append(work)
            self._advance()
        elif self._host.now() < self._refuses_until:
            work.end_unstarted()
        elif not self._try_to_start(work):
            self._refuses_until = self._host.now() + REFUSAL_NS
            work.end_unstarted()

    def _wanted_by(self, work: ChildBatch) -> Wanted:
        return Wanted(work.options.label or self._name_of(work.first_payload), work.crashes > 0)

    def _try_to_start(self, work: ChildBatch) -> bool:
        task = self._wanted_by(work)
        if self._is_broken(task.name):
            module = self._module(task.name)
            work.end_unstarted(f"{module.crashes} processes died while importing {task.name}; the last {module.cause}")
            return True
        child = self._find(task)
        if child is None:
            return False
        if child is self._shared:
            child.start_call(work)
        else:
            self._pool.take(child)
            child.assign(work)
        return True

    def preload(self, name: str, done: Callable[[Any], None]) -> None:
        """Load a task, trying until that succeeds, and pass `done` what the child reports besides its options."""
        self._preloads[name] = done
        self._advance()

    def report_end(self, name: str, id: str) -> None:
        """Tell a child that the process of this task was killed or has crashed."""
        self._reports[id] = name
        self._advance()

    def _on_exit(self, child: PooledChild) -> None:
        if child is self._shared:
            self._shared = None
        for module in list(self._modules.values()):
            module.children.discard(child)
        for children in list(self._loaded.values()):
            children.pop(child, None)
        if child in self._asking:
            self._asking.pop(child)(None)
        self._advance()

    def _advance(self) -> None:
        """Retry everything that is waiting here, and prepare children for what remains."""
        has_work = self._unresolved or self._waiting or self._reports or self._preloads
        if self._pool.is_closing or not has_work:
            return
        # Take each list before going through it, because the callbacks may call back into this class.
        unresolved, self._unresolved = self._unresolved, []
        self._unresolved += [entry for entry in unresolved if not self._try_to_resolve(*entry)]
        waiting, self._waiting = self._waiting, []
        for work in waiting:
            if self.is_unable:
                work.on_no_child()
            elif not self._try_to_start(work):
                self._waiting.append(work)
        for id, name in list(self._reports.items()):
            self._try_to_report(id, name)

        to_load = []
        for names, _ in self._unresolved:
            to_load += [name for name in names if self.options_of(name) is None]
        to_load += [*self._reports.values(), *self._preloads]
        self.prepare([*map(self._wanted_by, self._waiting), *map(Wanted, dict.fromkeys(to_load))])
        if not self._is_polling:  # no event announces that a failure has expired, or that an import has become slow
            self._is_polling = True
            self._host.call_at(self._host.now() + POLL_INTERVAL_NS, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        self._advance()

    def _try_to_report(self, id: str, name: str) -> None:
        is_importable = (self.options_of(name) or _UNKNOWN).label
        if not is_importable or self.is_unable:  # no child could receive the report
            del self._reports[id]
            return
        child = self._find(Wanted(name))
        if child is not None and child not in self._asking:
            del self._reports[id]
            self._ask(child, name, id, _ignore)

    # -- loading ------------------------------------------------------------------------------------------------------

    def prepare(self, tasks: Iterable[Wanted]) -> None:
        """Take the next step towards a child for each of these tasks: start one, or have one load the task."""
        self._replace_stuck_shared_child()
        taken: list[PooledChild] = []
        lacking: list[Wanted] = []
        for task in tasks:
            if self._is_broken(task.name):
                continue
            child = self._find(task, taken) or self._prepare_child(task, taken)
            if child is None:
                lacking.append(task)
            else:
                taken.append(child)
        self._start_children_for(lacking)

    def _start_children_for(self, tasks: Sequence[Wanted]) -> None:
        unshared = [task for task in tasks if not self._may_share(task)]
        crashed = sum(task.has_crashed for task in unshared)
        needed = len(unshared) - crashed
        needed += min(crashed, MAX_ISOLATED_CALLS - self._isolated_count())
        if len(unshared) < len(tasks):  # one for all the others
            needed += 1
        # At most a child for each concurrent task, and the shared one. A child that is importing may hang, so it does
        # not count.
        usable = sum(child.was_ready and child not in self._asking for child in self._pool.members)
        self._pool.start_spares(min(needed, self._concurrency + 1 - usable))

    def _replace_stuck_shared_child(self) -> None:
        """Give up the shared child if a slow import is keeping all tasks out of it."""
        shared = self._shared
        if shared is None or shared.calls or self._pool.is_in_process:
            return
        if any(shared in module.loading and self._is_slow(module) for module in list(self._modules.values())):
            self._shared = None

    def _prepare_child(self, task: Wanted, taken: Collection[PooledChild]) -> PooledChild | None:
        """Return the child that will be able to run the task, or None if another must be started."""
        module, may_share = self._module(task.name), self._may_share(task)
        is_safe = module.is_proven and not module.has_failed and not self._is_exclusive(module)
        needs_shared = may_share and self._shared is not None
        for child in module.loading:
            is_suitable = child is self._shared if needs_shared else child not in taken
            if is_suitable or not is_safe:  # an import that may go wrong is tried in one child at a time
                return child
        if self._pool.is_in_process and self._shared is None:
            self._share(self._pool.idle)
        shared = self._shared
        can_import_beside_tasks = is_safe or shared in module.children or self._pool.is_in_process
        if may_share and shared is not None and can_import_beside_tasks:
            self._load(shared, task.name)
            return shared
        idle = self._idle_for(task.name, taken)
        if not idle and self._is_exclusive(module):  # a new child could not import it, so wait for one that has it
            return next(iter(module.children), None)
        if not idle:
            return None
        # Prefer the child with the least left to do.
        child = max(idle, key=lambda child: (self._has_loaded(child, task.name), child in module.children))
        if may_share and shared is None and self._has_loaded(child, task.name):
            self._share([child])
        self._load(child, task.name)
        return child

    def _idle_for(self, name: str, taken: Collection[PooledChild]) -> list[PooledChild]:
        """Return the idle children that may load a task. The shared one is the last resort."""
        module, shared = self._module(name), self._shared
        is_confined = self._is_exclusive(module) and module.children
        idle = [child for child in self._pool.idle if child not in taken]
        if is_confined:
            idle = [child for child in idle if child in module.children]
        if idle:
            return idle
        if shared is None or shared.calls or shared in taken or shared in self._asking:
            return []
        if self._pool.start_error or (is_confined and shared in module.children):  # no other child can run the task
            self._shared, shared.is_reserved = None, False
            self._pool.idle.append(shared)
            return [shared]
        is_new = name not in self._options and not module.has_failed and not is_confined
        return [shared] if is_new else []  # most projects therefore need only one child

    def _share(self, idle: Sequence[PooledChild]) -> None:
        if idle:
            self._shared = idle[0]
            self._shared.is_reserved = True
            self._pool.take(self._shared)

    def _load(self, child: PooledChild, name: str) -> None:
        if child not in self._asking and not self._has_loaded(child, name):
            self._module(name).loading[child] = self._host.now()
            self._ask(child, name, "", partial(self._on_loaded, child, name))

    def _on_loaded(self, child: PooledChild, name: str, answer: bytes | None) -> None:
        module, now = self._module(name), self._host.now()
        del module.loading[child]
        if answer is None:  # the child has died
            module.crashes, module.crashed_at, module.cause = module.crashes + 1, now, child.exit_cause
            module.has_failed = True
            return
        loaded: Loaded = pickle.loads(answer)
        works_elsewhere = (module.children or module.loading) and child not in module.children
        if loaded.options is not None:
            module.children.add(child)
            module.is_proven, module.has_failed, module.crashes = True, False, 0
            self._add_task(child, name, loaded.options)
            if name in self._preloads:
                self._preloads.pop(name)(loaded.extra)
        elif works_elsewhere and not loaded.is_missing:
            module.exclusive_until = now + EXCLUSIVE_NS
        else:
            module.has_failed = not module.children  # otherwise the module works, and only this task is missing
            self._options[name], self._loaded[name] = _UNKNOWN, {child: now + FAILURE_KEPT_NS}

    def _add_task(self, child: PooledChild, name: str, options: Options) -> None:
        if self._pool.is_in_process:  # there is no process to kill
            options = replace(options, timeout_ns=None, shares_process=True, runs_to_completion=True)
        if self._options.get(name) is _UNKNOWN:  # the child in which it has failed must load it again
            self._loaded[name] = {}
        self._options[name] = options
        self.has_prefetch |= options.prefetch_ns > 0
        self._loaded[name][child] = inf

    def _ask(self, child: PooledChild, name: str, id: str, done: Callable[[Any], None]) -> None:
        """Send a child a question. `done` gets its answer, or None if the child dies."""

        def on_timeout() -> None:
            if child in self._asking and not self._pool.is_in_process:
                child.kill_reason = f"was killed after {MAX_IMPORT_NS / 1e9:g} s"
                child.kill()

        def on_answer(outcomes: Sequence[Any], took_ns: int) -> None:
            timer.cancel()
            self._asking.pop(child)(outcomes[0])
            child.is_reserved = child is self._shared
            if not child.is_reserved:
                self._pool.on_idle(child)
            self._advance()

        self._pool.take(child)
        self._asking[child] = done
        child.is_reserved = bool(child.calls)  # at shutdown, the pool kills it instead of waiting for an import
        timer = self._host.call_at(self._host.now() + MAX_IMPORT_NS, on_timeout)
        child.child.start_call(self._function, [question(self._host.transport.peer, name, id)], None, on_answer)


def _ignore(answer: object) -> None:
    """Receives the answer to a report."""
