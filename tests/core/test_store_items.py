"""A store's keys behave like a dict, and are stored in blocks of bounded size."""

from __future__ import annotations

from random import Random

import pytest

from palm.core.store_data.items import StoreItem, StoreItems


def item(value: bytes) -> StoreItem:
    return StoreItem(value, 1)


def sizes(items: StoreItems) -> list[int]:
    return [len(block.items) for block in items.blocks]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.core.store_data.items.BLOCK_KEYS", 4)
    monkeypatch.setattr("palm.core.store_data.items.BLOCK_BYTES", 24)


def test_keys_match_a_dict() -> None:
    """This holds for writes, deletes, and removing and restoring a prefix. Snapshots are unaffected."""
    random = Random(1)
    items, table = StoreItems(), dict[str, StoreItem]()
    for _ in range(400):
        key = "".join(random.choices("abc", k=random.randint(1, 4)))
        copy, before = items.copy(), dict(table)
        match random.randint(0, 9):
            case 0 if some := items.with_prefix(key):
                items.remove(some)
                under = {one: table.pop(one) for one in before if one.startswith(key)}
                assert dict(iter(some)) == under and list(items) == sorted(table.items())
                if random.random() < 0.7:
                    items.insert(some)
                    table |= under
            case 1 | 2 | 3:
                assert items.put(key, None) == table.pop(key, None)
            case 4:
                keys = sorted({key, *random.choices("abcd", k=3)}, key=lambda _: random.random())
                items.add(keys, [item(one.encode()) for one in keys])
                table |= {one: item(one.encode()) for one in keys}
            case _:
                new = item(b"x" * random.randint(0, 12))
                assert items.put(key, new) == table.get(key)
                table[key] = new
        assert list(copy) == sorted(before.items())
        assert list(items) == sorted(table.items()) and items.get(key) == table.get(key)
        assert list(items.keys(key)) == sorted(one for one in table if one >= key)
        assert items.bytes == sum(len(one) + len(table[one].value) for one in table)
        for block in items.blocks:
            assert block.first <= min(block.items)
            assert len(block.items) == 1 or (len(block.items) <= 4 and block.bytes <= 24)


@pytest.mark.parametrize(("size", "blocks"), [(1, [4, 4, 1]), (11, [2, 2, 2, 2, 1])])
def test_keys_written_in_order_fill_their_blocks(size: int, blocks: list[int]) -> None:
    """They may be written singly or in bulk."""
    one_by_one, together = StoreItems(), StoreItems()
    keys = list("abcdefghi")
    for key in keys:
        one_by_one.put(key, item(b"x" * size))
    assert sizes(one_by_one) == blocks
    for start in range(0, 9, blocks[0]):
        some = keys[start : start + blocks[0]]
        together.add(some, [item(b"x" * size)] * len(some))
    assert sizes(together) == blocks


def test_full_block_is_split_for_a_key_inside_its_range() -> None:
    """It is also split for a key before its first one."""
    items = StoreItems()
    for key in "bdfhjlnp":
        items.put(key, item(b""))
    for key, blocks in (("e", [2, 3, 4]), ("a", [3, 3, 4]), ("i", [3, 4, 4]), ("o", [3, 4, 2, 3])):
        items.put(key, item(b""))
        assert sizes(items) == blocks


def test_last_key_can_be_overwritten_together_with_later_ones() -> None:
    """This also works in an empty store."""
    items = StoreItems()
    assert list(items.with_prefix("a")) == []
    for keys in (["a", "b"], ["b", "c"]):
        items.add(keys, [item(b"x")] * 2)
    assert [key for key, _ in items] == ["a", "b", "c"]
    items.add(["f", "d"], [item(b"x")] * 2)
    items.put("e", item(b"x"))
    assert [key for key, _ in items] == ["a", "b", "c", "d", "e", "f"], "the keys need not be sorted"
