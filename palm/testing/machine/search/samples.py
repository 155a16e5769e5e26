"""Samples each strategy in `calls`, to learn its simplest payloads, and whether payloads can be combined freely.

The sweep and shrinking compose examples of their own, which must be ones that the strategies could have generated. A
model may rely on `st.uuids` never to repeat an id within an example, or on `st.shared` never to change a key.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from hypothesis import HealthCheck, Phase, Verbosity, given, seed, settings
from hypothesis import strategies as st

from palm.testing.machine.history import arguments_of, key_of

EXAMPLES, PAYLOADS_PER_EXAMPLE = 20, 3


class Samples(NamedTuple):
    """Payloads of one function by their `key_of`, simplest first. If `is_free`, any of them fits into any example."""

    payloads: dict[str, Any]
    is_free: bool


def sample(strategy: st.SearchStrategy[Any]) -> Samples:
    examples = _generate(st.tuples(*[strategy] * PAYLOADS_PER_EXAMPLE))
    if not examples:
        return Samples({}, is_free=False)
    simplest = examples[0]  # Hypothesis begins with it
    others = sorted((payload for example in examples for payload in example), key=_simplicity)
    can_repeat = len(set(map(key_of, simplest))) == 1
    payloads = {key_of(payload): payload for payload in (simplest[0], *others)}
    return Samples(payloads, is_free=can_repeat and not _has_shared_argument(examples))


def _generate(strategy: st.SearchStrategy[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    examples = []

    @seed(0)
    @settings(
        max_examples=EXAMPLES,
        phases=[Phase.generate],
        deadline=None,
        database=None,
        verbosity=Verbosity.quiet,
        suppress_health_check=list(HealthCheck),
    )
    @given(strategy)
    def collect(example: tuple[Any, ...]) -> None:
        examples.append(example)

    with suppress(Exception):  # the strategy may need a machine, and the random examples report any other error
        collect()
    return examples


def _simplicity(payload: object) -> tuple[int, str]:
    return len(key_of(payload)), key_of(payload)


def _has_shared_argument(examples: list[tuple[Any, ...]]) -> bool:
    """Whether an argument differs between examples, but never within one."""
    arguments = [list(map(arguments_of, example)) for example in examples]
    for name in arguments[0][0]:
        values = [{repr(payload.get(name)) for payload in example} for example in arguments]
        if max(map(len, values)) == 1 and len(set.union(*values)) > 1:
            return True
    return False
