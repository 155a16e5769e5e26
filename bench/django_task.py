"""The CPU time of `copy.deepcopy` in a Django task, compared with the same call in `manage.py shell`."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import palm
from bench.figures import Figure, alternate, compared

SETTINGS = """
import django
SECRET_KEY, INSTALLED_APPS = "x", ["palm.django", *["django_tasks"] * (django.VERSION < (6,))]
TASKS = {"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": "journal.db"}}}
"""
JOBS = """
import copy, time
from palm.django import task
@task
def copy_rows(count):
    rows = [{"id": number, "tags": ["a", "b"]} for number in range(count)]
    began = time.thread_time()
    copy.deepcopy(rows)
    return (time.thread_time() - began) * 1000
"""


def measure(*, smoke: bool, rounds: int) -> Figure:
    count, django = 1_000 if smoke else 100_000, [sys.executable, "-m", "django"]
    with TemporaryDirectory() as folder, closing(palm.Client(journal=f"{folder}/journal.db")) as client:
        Path(folder, "settings.py").write_text(SETTINGS)
        Path(folder, "jobs.py").write_text(JOBS)

        def in_task() -> float:
            return float(client.enqueue("django.run", {"task": "jobs.copy_rows", "args": [count]}).result())

        def in_shell() -> float:
            code = f"import jobs; print(jobs.copy_rows.call({count}))"
            command = [*django, "shell", "--settings=settings", "-v0", "-c", code]
            return float(subprocess.check_output(command, cwd=folder))

        command = [*django, "palm_worker", "--settings=settings"]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker:
            try:
                task_rounds, shell_rounds = alternate(rounds, in_task, in_shell)
            finally:
                worker.terminate()
    target = "at most 1.1 times the shell"
    return compared("django_task", "ms of CPU time", task_rounds, shell_rounds, target, lambda _, ratio: ratio <= 1.1)
