"""The shop's tests. Run them with `pytest examples/django_shop`, which needs pytest-django."""

import pytest
from django.core.management import call_command
from django.db import transaction

from shop.tasks import send_receipt
from shop.urls import TaskResultDoesNotExist

pytestmark = pytest.mark.django_db


def test_order_enqueues_a_task_that_sends_its_receipt(client, mailoutbox):
    url = client.post("/orders", {"address": "ann@example.com", "item": "rope"}).json()["receipt"]
    assert client.get(url).json() == {"status": "READY"}

    queued = send_receipt.get_result(url.rpartition("/")[2])
    assert queued.task.call(*queued.args) == "sent to ann@example.com"  # no worker runs during the tests
    assert "rope" in mailoutbox[0].body


def test_task_disappears_if_its_transaction_rolls_back():
    with transaction.atomic():
        receipt = send_receipt.enqueue(7)
        transaction.set_rollback(True)
    with pytest.raises(TaskResultDoesNotExist):
        receipt.refresh()


def test_admin_lists_the_tasks_of_an_order(client, admin_client):
    client.post("/orders", {"address": "ann@example.com", "item": "rope"})
    assert "shop.tasks.charge" in admin_client.get("/admin/palm/task/?state=waiting").text


def test_report_has_a_progress_bar_and_can_be_cancelled(client):
    url = client.post("/reports").url
    assert '<progress value="0"' in client.get(url).text
    assert "Failed" in client.post(url, follow=True).text


def test_schedule_is_valid():
    call_command("check")
