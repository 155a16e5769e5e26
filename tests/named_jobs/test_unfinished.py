"""`UnfinishedMessages` behaves like a dict from the index of each unfinished message to its sequence number."""

from hypothesis import given
from hypothesis import strategies as st

from palm.named_jobs.unfinished import UnfinishedMessages
from tests.connectors.generation import generated


@generated(40)
@given(st.lists(st.lists(st.integers(0, 99), max_size=5), max_size=5), st.data())
def test_messages_finish_in_any_order(batches, data):
    messages, model, count = UnfinishedMessages(), {}, 0
    for batch in batches:
        messages.add(batch)
        model.update(enumerate(batch, count))
        count += len(batch)
        indexes = data.draw(st.permutations(list(model)))[: data.draw(st.integers(0, 4))]
        if indexes and len(run := range(min(indexes), max(indexes) + 1)) == len(indexes):
            indexes = run
        assert messages.finish(indexes) == [model.pop(index) for index in indexes]
        assert (messages.next_index, messages.span) == (count, count - min(model, default=count))
