"""`OpenMessages` must behave the same whether it stores ranges or single entries."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.client.flights import Flight, OpenMessages
from palm.core.peers.link import Link
from tests.core.nodes import instance_of
from tests.support.examples import scaled

_steps = st.lists(
    st.tuples(
        st.sampled_from(["add", "move", "end", "look", "read"]), st.integers(0, 30), st.integers(1, 12), st.booleans()
    ),
    min_size=4,
    max_size=30,
)


@given(_steps)
@settings(max_examples=scaled(300))
def test_open_messages_match_a_plain_dict(steps: list[tuple[str, int, int, bool]]) -> None:
    rows, sent = OpenMessages(), 0
    table: dict[int, tuple[Flight, bytes]] = {}
    for operation, start, count, in_list in steps:
        if operation == "add":
            some, start, sent = range(sent, sent + count), sent, sent + count
            flight = Flight(None, some, 1, 0, 0, None)
            table |= {one: (flight, b"%d" % one) for one in some}
            rows.add(some, [table[one][1] for one in some], flight)
        among = range(start, start + count)
        there = [one for one in among if one in table]
        of_them = among if len(there) == count and not in_list else there
        if operation == "look":
            assert list(rows.filter_open(list(among) if in_list else among)) == there
        if operation == "read":
            assert rows.payloads(of_them) == [table[one][1] for one in there]
        if operation == "move":
            flight = Flight(Link(instance_of("one"), 0), there, 1, 0, 0, None)
            rows.move(of_them, flight)
            table |= {one: (flight, table[one][1]) for one in there}
            assert rows.in_flight(flight) == there
        if operation == "end":
            before = {flight: flight.open_count for flight, _ in table.values()}
            assert rows.end(of_them) == sum(len(table[one][1]) for one in there)
            ended = [table.pop(one)[0] for one in there]
            assert all(flight.open_count == left - ended.count(flight) for flight, left in before.items())
        assert len(rows) == len(table) and rows.first_open(0, sent) == min(table, default=sent)
        assert {one: (flight, rows.payload(one)) for one, flight in rows.items()} == table


def test_messages_that_stay_together_get_no_individual_entries() -> None:
    rows = OpenMessages()
    for start in (0, 100):
        some = range(start, start + 100)
        rows.add(some, [b"x"] * 100, Flight(None, some, 1, 0, 0, None))
    for chunk in (range(50), range(50, 150)):
        assert rows.filter_open(chunk) == chunk and len(rows.payloads(chunk)) == len(chunk)
        assert rows.end(chunk) == len(chunk)
    assert not rows._flight_of and len(rows._ranges) == 1 and rows.first_open(0, 200) == 150
