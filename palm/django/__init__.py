"""A backend for Django's task API. Add `"palm.django"` to `INSTALLED_APPS`, and see docs/django.md.

### Django tries

Each try that fails or is cancelled adds an entry to the result's `errors`. `palm.Retry` works up to `retries` times, or
100 times without that option. A try that a shutdown interrupts counts in `attempts`, with `""` in `worker_ids`.

If the shared child process dies, each of its tasks starts again alone, and one that keeps crashing fails with
`palm.DeadLettered`. An `at_most_once` task always runs alone. A task that raises `SystemExit` or `KeyboardInterrupt`,
or sends SIGINT or SIGTERM to its own process, fails like any other.

PostgreSQL aborts the running statement of a killed task, because the worker sets `client_connection_check_interval`.
PgBouncer in transaction mode does not keep that setting. PostgreSQL on Windows and other database servers lack it, and
may commit the statement.

### Django workers

Without `--etcd`, each `palm_worker` starts a private registry, and prints its address for commands such as
`palm restart django --etcd ADDRESS`.

Around each task, the worker closes database connections that are broken or older than `CONN_MAX_AGE`, and checks those
in Django's pool. A task that leaves an `atomic` block open, or does not commit its writes to PostgreSQL or SQLite, is
rolled back and fails. To get the same in a PALM server of your own, call `django.setup()` and derive the server from
`palm.django.Server`.

If a worker cannot import a task, as when the web processes are deployed first, it tries again every 10 s for ten
minutes. A schedule of that task is logged, and fires once the import works. If an import keeps crashing or takes over
ten minutes, the module's tasks fail with `palm.DeadLettered`. `get_result` raises `ImportError` for a task whose
function you have removed.

If your project cannot start twice, because it opens a port when it loads for example, the worker warns and runs tasks
in its main process. Timeouts then have no effect, and a task that crashes ends the worker. A failed system check stops
the worker instead, and views that are slow to import only delay it.

[The internals](internals/journal.md#djangos-worker) say where imports, signals and the journal's connections are
handled.

### Django queues

For PALM, the default queue is the function `django.run`, and the queue `mail` is `django-mail.run`. Any PALM client can
enqueue there, with a payload such as `{"task": "shop.tasks.clean", "args": [], "kwargs": {}}`. If `QUEUES` is empty,
all queues share one worker.

`palm_worker --backend video` runs only the tasks of that entry of `TASKS`. Without `--backend`, it runs the first entry
that uses PALM, and the same queues of other entries in that journal. If two entries have the same queue in one journal,
the entry `default`, or else the first, keeps the usual function, and `video` gets `django_video.run`.

The admin page finds tasks by id or key, and also lists the workers and schedules. Replays and cancellations appear
under "Recent actions". The list shows no totals, which keeps it quick with millions of tasks.

### Django schedules

`manage.py check` reports a wrong option, cron expression or task path, and arguments that do not fit the task. A
removed schedule stops with the last worker that still has it. A rolling deploy neither drops nor doubles a firing.

A schedule in the settings replaces one of the same name that was stored with `client.every`, and leaves the others
alone. The schedules of an entry of `TASKS` other than `default` have names such as `video:clean`.

### Django tests

Each test's tasks are removed with its other rows. Under `manage.py test` and pytest-django, a temporary file replaces
any journal outside the test databases, such as the `JOURNAL` in your settings. Not even a data migration can therefore
send a task to your real workers. A test that overrides `TASKS` with another `JOURNAL` gets the one that it names.
"""

from __future__ import annotations

from palm.django.backend import Backend
from palm.django.control import cancel
from palm.django.declarations import task
from palm.django.progress import get_progress, set_progress
from palm.django.server import Server

__all__ = ["Backend", "Server", "cancel", "get_progress", "set_progress", "task"]
