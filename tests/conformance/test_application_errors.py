"""Application errors on real processes: what the commands show, and what the dashboard's alerts make of tasks."""

import asyncio
import subprocess
import sys
from contextlib import closing

import pytest

import palm
from palm.gateway import alerts
from palm.gateway.journal_watch import JournalWatch
from palm.journal.urls import open_journal
from palm.tasks.table import TaskTable
from tests.support.cluster import cluster

SERVER = """
import palm

class NoSuchLoan(palm.ApplicationError):
    status = 404

class Loans(palm.RegisteredServer):
    @palm.function(process=True)
    def get(self, payload):
        raise NoSuchLoan("no such loan", details={"id": 7})

    def bug(self, payload):
        raise ValueError('{"error": "HandlerFailed", "status":')
"""


class NoSuchLoan(palm.ApplicationError):
    pass


@pytest.fixture(scope="module")
def loans(tmp_path_factory):
    """A cluster and a client whose journal has one task and one row with an application error."""
    folder = tmp_path_factory.mktemp("loans")
    (folder / "loans.py").write_text(SERVER)
    url = f"sqlite:///{folder}/journal.db"
    with cluster() as deployment:
        deployment.start("run", str(folder / "loans.py"), "--journal", url).wait_for("serves at")
        with palm.Client(deployment.endpoint, journal=url) as client:
            with pytest.raises(NoSuchLoan):
                client.enqueue("loans.get", b"", id="seven").result(timeout=120)
            client.run("rows", [b""], "loans.get", max_failures=None)
            yield deployment, client, url


def test_only_tasks_with_faults_raise_an_alert(loans):
    _, client, url = loans

    def alerts_and_failed_servers():
        with closing(open_journal(url)) as journal:
            view = asyncio.run(read(JournalWatch(TaskTable(journal, client._tasks.table.namespace))))
        return [alert.title for alert in alerts._journal(view)], list(view.last_failures)

    async def read(watch):
        await asyncio.to_thread(watch._refresh)
        return await watch.view()

    assert alerts_and_failed_servers() == ([], [])
    with pytest.raises(palm.HandlerFailed):
        client.enqueue("loans.bug", b"").result(timeout=120)
    assert alerts_and_failed_servers() == (["1 failed task of loans"], ["loans"])


@pytest.mark.parametrize("command", ["tasks show seven", "jobs show rows"])
def test_commands_show_the_status_and_details(loans, command):
    _, _, url = loans
    shown = subprocess.check_output([sys.executable, "-m", "palm", *command.split(), "--journal", url, "--json"])
    compact = b"".join(shown.split())
    assert b'"error":"HandlerFailed"' in compact and b'"status":404' in compact and b'"details":{"id":7}' in compact
    assert b"_classes" not in compact
