"""Background tasks, which are messages stored in a database (the journal). A dispatcher, which runs in a server's
process, reads that server's tasks from the journal and sends them.

### Order of tasks

Tasks of one route and priority start in order, and calls overtake them. Tasks are claimed in order, but one can start
after a later one if their key has a `limit`, or if a fault delays its worker. A replayed task can run after later tasks
of its key. A task can start sooner than its `rate` allows after a freeze, an outage of etcd or lost commits.

Tasks whose snooze has ended take turns with the other ready tasks of their route and priority, one for one. In Django,
they do not wait for those of another name that are paused or held back by their `rate`.

After a timeout or a cancellation, a task keeps its key until its function has returned. A replay, a task with `when`
and a schedule with `overlap=False` wait for that too. `palm why` and the dashboard name such functions, and any task
that has held up its key for 5 s (a minute in the dashboard).

### Parents of tasks

A dependent task fails with `DependencyFailed` if a task in its `after` fails, is cancelled or is deleted. For `when`, a
parent counts as failed if it has raised, has expired, was cancelled or dead-lettered, or was deleted before it was
done. Only the functions of the tasks in `after` are waited for, and not those of their own parents.

An unknown id in `after` raises `NoSuchTask`. In your own transaction and in Django, it counts as a failed parent
instead.

Replaying a parent does not repeat a task with `when` that has run. `palm tasks replay` first warns of each such task
that is still stored.

Once a task has ended, its `after` tasks are kept only for their own `keep`. A replay, or a function that is still
running, may then find them gone.

### Stages of tasks

A route cannot include a `ReduceServer`, or continue after a stage that is declared `-> None`.

A claim covers one stage, after which the task is `"waiting"`, and counted under the next stage's server. Counts show
waiting tasks that are not due, or wait for others, as `delayed`. Every stage sees the task's id and headers, and has
the first server of the route as its caller. Headers are stored as plain text. Only quick tasks are [claimed
ahead](internals/journal.md#tasks).

A retry or replay of a stage reads its stored progress, unless an earlier stage has run again and changed its input.
Progress that was not stored yet is lost in a stop, a freeze or an outage of the journal, too.

Branches, joins, a `ScatterGatherServer`, an instance without `--journal` and a stage with several results give a task
[weaker guarantees](internals/journal.md#stages-that-are-sent-as-messages). Only the first of those stages has a
checkpoint.

### Crashes of tasks

A stop counts as a crash if its cause is `--max-memory`, a hung function, or a signal that the worker sent to itself. A
signal from another process counts as a deploy. A takeover counts as a crash. After four crashes, the worker pauses
other tasks for up to a minute, so that the suspect runs alone. A task that cannot get the process to itself is
dead-lettered only after ten crashes.

A stage counts as started once it is claimed. After a crash or a takeover, it therefore runs regardless of `expires`, or
fails with `FateUnknown` if it is `at_most_once`, even if its function had not begun. A function's `timeout` includes
the time for which its process was frozen.

A worker that loses etcd continues its stages. One that has been unable to claim tasks for about 10 s keeps answering
calls. It reports the cause in `palm health --ready`, `palm why`, `palm ps`, the dashboard and the metric
`palm_task_workers_failing`.

### Databases of tasks

PgBouncer passes no notifications, so a task starts at the dispatcher's next poll, within 2 s. While a long transaction
such as a backup is open in the database, polling is slow, and happens only every 30 s.

SQLite must be version 3.34 or later, or [newer still](durable-jobs.md#operating-the-journal) if other programs write to
the file. It has one writer at a time, and cannot take the lock from a living process. A worker that is frozen in a
transaction, or whose function holds the GIL at that moment, therefore holds up the others. On Linux, their reports name
the process to resume or kill.

In a [simulation](testing.md), all instances share one journal. `connection=` needs it in
[PostgreSQL](simulated-services.md#postgresql).
"""
