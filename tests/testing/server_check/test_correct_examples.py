"""`palm check` reports no error for the correct servers in `examples`, and finds the bugs of the others."""

import re
from pathlib import Path

import pytest

from tests.support.tools import require

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[3] / "examples"
CHECKED_ELSEWHERE = ("testing/shop.py", "testing/loyalty.py", "testing/django_bank/")
NEEDS_A_MODEL = ("chat/", "embed/")
SERVERS = [
    f"{path.relative_to(EXAMPLES)}:{name}"
    for path in sorted(EXAMPLES.rglob("*.py"))
    if not str(path.relative_to(EXAMPLES)).startswith((*CHECKED_ELSEWHERE, *NEEDS_A_MODEL))
    for name in re.findall(r"^class (\w+)\([\w.]*Server\)", path.read_text(), re.MULTILINE)
]
DJANGO_SETUP = """
import os
import django
from bank.settings import DATABASES
DATABASES["default"]["PORT"] = os.environ["SERVICE_PORT"]
django.setup()
from django.core.management import call_command
from bank.models import Account

def prepare(sim):
    sim.postgres(setup=lambda url: call_command("migrate", run_syncdb=True, verbosity=0))
    Account.objects.create(balance=100)
"""


@pytest.mark.parametrize("server", SERVERS)
def test_example_has_no_error(check, server):
    done = check(f"{EXAMPLES}/{server}", "--max-runs", "80")
    assert done.returncode in (0, 2) and "Traceback" not in done.stderr, done.stdout + done.stderr


@pytest.fixture
def check_shop(check, service_port):
    address = f"127.0.0.1:{service_port}"
    variables = {"BANK_URL": f"http://{address}", "ORDERS_DB": "orders.db", "REDIS_URL": f"redis://{address}"}
    return lambda name: check(f"{EXAMPLES}/testing/shop.py:{name}", "--json", "--max-runs=80", **variables)


@pytest.mark.parametrize(("name", "kind"), [("Orders", "lost effect"), ("Reports", "new exception")])
def test_shop_has_its_bug_until_it_is_fixed(check_shop, name, kind):
    assert kind in [error["kind"] for error in check_shop(name).report["errors"]]
    assert (fixed := check_shop(f"Fixed{name}")).returncode == 0, fixed.stdout


def test_double_charge_is_a_question_until_it_is_fixed(check_shop):
    [question] = check_shop("Payments").report["questions"]
    assert question["id"].startswith("payments.charge:http")
    fixed = check_shop("FixedPayments")
    assert (fixed.returncode, fixed.report["questions"]) == (0, [])


@pytest.mark.parametrize(("name", "code"), [("Payments", 1), ("FixedPayments", 0)])
def test_django_bank_has_its_bug_until_it_is_fixed(check, tmp_path, service_port, name, code):
    require("postgres")
    (tmp_path / "fixtures.py").write_text(DJANGO_SETUP)
    (tmp_path / "bank").symlink_to(EXAMPLES / "testing/django_bank/bank")
    arguments = f"bank.servers:{name}", "--setup", "fixtures:prepare", "--max-runs", "170"
    done = check(*arguments, DJANGO_SETTINGS_MODULE="bank.settings", SERVICE_PORT=service_port)
    assert done.returncode == code, done.stdout + done.stderr
