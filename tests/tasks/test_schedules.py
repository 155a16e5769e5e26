"""Cron schedules: their times, and their firing in a simulated cluster, whose clock starts 20 s after a full minute."""

from __future__ import annotations

import asyncio
from datetime import datetime
from itertools import product
from zoneinfo import ZoneInfo

import pytest

import palm
from palm.errors import BadRequest
from palm.tasks import schedules
from palm.tasks.schedules import next_firing
from palm.testing import Simulation, simulate
from tests.tasks.mail import RUNS, Mail, ran


def firings(cron: str, zone: str, after: str, count: int) -> list[str]:
    times = [datetime.fromisoformat(after).timestamp()]
    for _ in range(count):
        times.append(next_firing(cron, zone, times[-1]))
    return [f"{datetime.fromtimestamp(at, ZoneInfo(zone)):%d %H:%M%z}" for at in times[1:]]


def test_daily_time_that_the_clocks_skip_fires_right_after_the_gap() -> None:
    expected = ["28 02:30+0100", "29 03:00+0200", "30 02:30+0200"]
    assert firings("30 2 * * *", "Europe/Madrid", "2026-03-28T00:00+01:00", 3) == expected


def test_daily_time_that_occurs_twice_fires_once() -> None:
    expected = ["25 02:30+0200", "26 02:30+0100"]
    assert firings("30 2 * * *", "Europe/Madrid", "2026-10-25T00:00+02:00", 2) == expected
    assert firings("30 2 * * *", "Europe/Madrid", "2026-10-25T02:10+01:00", 1) == expected[1:]


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Australia/Lord_Howe", "2024-10-05"),
        ("Australia/Lord_Howe", "2024-04-06"),
        ("America/Sao_Paulo", "2018-11-03"),  # at midnight
        ("Pacific/Chatham", "2024-04-06"),  # at 03:45
        ("Antarctica/Troll", "2024-10-26"),  # by two hours
    ],
)
def test_unadjusted_schedule_fires_whenever_the_clock_shows_its_time(zone: str, day: str) -> None:
    start = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone)).timestamp()
    shown = {at: datetime.fromtimestamp(at, ZoneInfo(zone)) for at in range(int(start), int(start) + 4 * 86_400, 900)}
    for hour, minute in product([0, 1, 2, 3, 4, 23, "*"], [0, 30, 45]):
        expected = [at for at, local in shown.items() if local.minute == minute and hour in (local.hour, "*")]
        for after in [at for at in shown if at < expected[-1]][60:130:3]:
            assert next_firing(f"0 {minute} {hour} * * *", zone, after) == next(at for at in expected if at > after)


def test_hourly_schedule_fires_every_hour_across_both_changes() -> None:
    autumn = ["25 02:00+0200", "25 02:00+0100", "25 03:00+0100"]
    assert firings("@hourly", "Europe/Madrid", "2026-10-25T01:30+02:00", 3) == autumn
    assert firings("0 * * * *", "America/New_York", "2026-03-08T00:30-05:00", 2) == ["08 01:00-0500", "08 03:00-0400"]


@pytest.mark.parametrize(
    ("cron", "timezone", "complaint"),
    [
        ("0 25 * * *", "UTC", "bad hour"),
        ("daily", "UTC", "wrong number of fields"),
        ("0 0 30 2 *", "UTC", "bad day-of-month"),
        (60, "UTC", "not a cron expression"),
        ("0 3 * * *", "Europe/Madird", "did you mean 'Europe/Madrid'"),
        ("0 3 * * *", "../etc/passwd", "no time zone"),
        ("0 3 * * *", 2, "must be a ZoneInfo or a name"),
    ],
)
def test_invalid_schedule_is_refused(cron, timezone, complaint: str, tmp_path) -> None:
    client = palm.Client(journal=tmp_path / "journal.db")
    with pytest.raises(BadRequest, match=complaint):
        client.every(cron, "shop.clean", timezone=timezone)
    client.close()


def test_schedule_fires_once_for_the_cluster_however_many_processes_declare_it() -> None:
    with simulate(Mail, name="mail", instances=3, seed=2) as sim:
        client = sim.client()
        schedule = client.every("* * * * *", "mail.clean", timezone=ZoneInfo("Asia/Kolkata"))
        assert sim.client().every("* * * * *", Mail.clean, timezone="Asia/Kolkata") == schedule
        sim.at(99.9, lambda: sim.restart("mail[0]"))
        sim.run(200)
        assert [round(run.at) for run in RUNS] == [40, 100, 160] and ran()[0] == schedule.next_task_id
        assert client.task(schedule.next_task_id).result() == b"7"
        assert client.unschedule("mail.clean") and client.schedules() == [] and not client.unschedule("mail.clean")
        sim.run(60)
        assert len(RUNS) == 3


def test_missed_firings_are_made_up_for_by_one_task() -> None:
    with Simulation(seed=1) as sim:
        client = sim.client()
        client.every("* * * * *", "mail.clean")
        sim.run(310)
        client.every("* * * * *", "mail.clean")
        sim.serve(Mail, name="mail")
        sim.run(40)
        assert [round(run.at) for run in RUNS] == [310, 340]


def test_schedule_is_replaced_by_name_and_distinguished_by_payload(sim: Simulation) -> None:
    client = sim.client()
    sim.client().every("@yearly", "mail.send", "ann")
    client.every("*/10 * * * * *", "mail.send", "ann")
    client.every("*/15 * * * * *", "mail.send", "bob", keep=1)
    sim.run(28)
    assert [round(run.at) for run in RUNS] == [10, 10, 20, 25] and len(client.schedules()) == 2
    assert len(client.tasks()) == 2


def test_unnamed_schedule_does_not_replace_one_that_its_client_has_stored(sim: Simulation) -> None:
    client = sim.client()
    with pytest.raises(BadRequest, match="not a valid cron"):
        client.every("61 * * * *", "mail.clean")
    client.every("0 0  * * *", "mail.clean")
    stored = client.every("@daily", "mail.clean")
    for cron, zone in ("@hourly", "UTC"), ("@daily", "Europe/Madrid"):
        with pytest.raises(BadRequest, match="give each a name"):
            client.every(cron, "mail.clean", timezone=zone)
    assert client.schedules() == [stored]
    client.unschedule(stored.name)
    assert client.every("@hourly", "mail.clean").cron == "@hourly"
    assert client.every("@weekly", "mail.clean", name=stored.name).cron == "@weekly"


def test_one_of_two_concurrent_unnamed_schedules_is_refused(tmp_path) -> None:
    async def store_both() -> list[object]:
        async with palm.AsyncClient(journal=tmp_path / "journal.db") as client:
            calls = [client.every(cron, "mail.clean") for cron in ("@daily", "@hourly")]
            return await asyncio.gather(*calls, return_exceptions=True)

    assert list(map(type, asyncio.run(store_both()))) == [palm.Schedule, BadRequest]


def test_long_routes_are_reported_whole_and_refused_if_they_share_a_default_name(sim: Simulation) -> None:
    client, route = sim.client(), ["mail.clean"] * 30
    client.every("@daily", [*route, "mail.send"])
    client.every("@daily", [*route, "mail.send"])
    with pytest.raises(BadRequest, match="give each a name"):
        client.every("@daily", [*route, "archive.store"])
    assert [one.route for one in client.schedules()] == [" -> ".join([*route, "mail.send"])]
    assert client.enqueue(route, b"", delay=60).info().route == " -> ".join(route)


def test_firings_carry_the_headers_of_the_caller_and_its_middleware_but_not_its_trace() -> None:
    class Echo(palm.RegisteredServer):
        def headers(self, payload: bytes) -> dict[str, str]:
            return self.message.headers

    def sign(call: palm.ClientCall) -> None:
        call.headers |= {"user": "ann", "traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}

    with simulate(Echo, name="echo") as sim:
        client = sim.client(middleware=[sign])
        client.every("* * * * *", Echo.headers, headers={"tenant": "old"})
        schedule = client.every("* * * * *", Echo.headers, headers={"tenant": "acme"})
        sim.run(41)
        assert client.task(schedule.next_task_id).result(returns=dict) == {"tenant": "acme", "user": "ann"}


def test_dispatcher_corrects_a_schedule_that_was_advanced_on_a_wrong_clock(sim: Simulation) -> None:
    client = sim.client()
    client.every("* * * * *", "mail.clean")
    with client._core.journal.transaction() as tx:
        tx.execute("UPDATE palm_schedules SET next_at = next_at + 86400")
    sim.run(120)
    assert [round(run.at) for run in RUNS] == [40, 100]


@pytest.mark.parametrize("heartbeat_is_ahead", [False, True])
def test_every_corrects_a_schedule_unless_a_dispatchers_clock_agrees_with_it(tmp_path, heartbeat_is_ahead) -> None:
    with palm.Client(journal=tmp_path / "journal.db") as client:
        client.every("* * * * *", "mail.clean")
        with client._core.journal.transaction() as tx:
            [(ahead,)] = tx.execute("UPDATE palm_schedules SET next_at = next_at + 86400 RETURNING next_at")
            if heartbeat_is_ahead:
                columns = "id, namespace, server, seen_at"
                tx.execute(f"INSERT INTO palm_dispatchers ({columns}) VALUES ('other', 'palm', 'mail', ?)", [ahead - 1])
        assert (client.every("* * * * *", "mail.clean").next_at == ahead) == heartbeat_is_ahead


def test_work_of_every_does_not_grow_with_the_number_of_schedules(sim: Simulation, monkeypatch) -> None:
    client, computed = sim.client(), []
    monkeypatch.setattr(schedules, "next_firing", lambda *args: computed.append(args) or next_firing(*args))
    sim.run(1)
    for number in range(120):
        client.every(f"{number % 60} {number // 60} * * *", "mail.clean", name=f"job-{number}")
    assert len(computed) < 6 * 120  # including those of the dispatcher


@pytest.mark.parametrize("cron", ["1," * 500 + "1 * * * *", "* * * * *" + " " * 1000, "x" * 10**7], ids=len)
def test_oversized_expression_is_refused_before_it_is_parsed(sim: Simulation, cron: str, monkeypatch) -> None:
    monkeypatch.delattr(schedules, "next_firing")
    for name in None, "nightly":
        with pytest.raises(BadRequest, match="the limit is 1,000") as caught:
            sim.client().every(cron, "mail.clean", name=name)
        assert len(str(caught.value)) < 200


def test_expression_may_list_every_value(sim: Simulation) -> None:
    fields = range(60), range(60), range(24), range(1, 32), range(1, 13), range(8)
    sim.client().every(" ".join(",".join(map(str, values)) for values in fields), "mail.clean")


def test_stored_oversized_expression_is_listed_fires_and_can_be_replaced(sim: Simulation) -> None:
    client, cron = sim.client(), ",".join(map(str, [*range(60)] * 9)) + " * * * *"
    schedule = client.every("* * * * *", "mail.clean")
    with client._core.journal.transaction() as tx:
        tx.execute("UPDATE palm_schedules SET cron = ?", [cron])
    sim.run(120)
    assert [round(run.at) for run in RUNS] == [40, 100] and client.schedules()[0].cron == cron
    assert client.every("@daily", "mail.clean", name=schedule.name).cron == "@daily"
