"""The scheduling sweep covers the ordinary clusters, measures what it claims to, and tells a regression from noise."""

from __future__ import annotations

from random import Random

import pytest

from tests.released.upgrade import scheduling
from tests.released.upgrade.scheduling_shapes import SHAPES, SLOWDOWN, Figures, Shape, measure, messages_for


def test_each_kind_of_sender_meets_each_trouble_size_and_load() -> None:
    for sender in ("calls", 1), ("calls", 20), ("tasks", 1), ("job", 1):
        shapes = [shape for shape in SHAPES if (shape.kind, shape.clients) == sender]
        assert {shape.trouble for shape in shapes} == {"healthy", "raising", "slow", "long"}
        assert {shape.instances for shape in shapes} == {3, 8, 32}
        assert {shape.concurrency for shape in shapes} == {1, 4}
        assert {shape.load for shape in shapes} == {0.5, 0.9}


@pytest.mark.parametrize(("kind", "trouble"), [("calls", "healthy"), ("tasks", "raising"), ("job", "slow")])
def test_figures_show_the_trouble_of_a_shape(kind, trouble) -> None:
    shape = Shape(kind, 1, 3, 4, 0.5, trouble, 0.1)

    figures = measure(shape, seed=1)

    assert figures.runs == len(messages_for(shape, Random(1)))
    assert (figures.failed > 0) == (trouble == "raising")
    assert (figures.longest_wait_s > shape.seconds * SLOWDOWN / 2) == (trouble == "slow")
    assert 0 < figures.median_wait_s < shape.seconds


def test_function_that_is_broken_everywhere_does_not_make_other_tasks_share_workers() -> None:
    """A task that shares its worker takes twice as long."""
    [shape] = [shape for shape in SHAPES if shape.has_broken_function]

    figures = measure(shape, seed=1)

    assert figures.failed == 0 and figures.median_wait_s < shape.seconds / 20


@pytest.mark.parametrize("name", Figures._fields)
@pytest.mark.parametrize(
    ("values", "is_regression"),
    [([20, 22] * 6, True), ([10, 11] * 6, False), ([5, 6] * 6, False), ([10] * 11 + [200], False)],
    ids=["doubled", "equal", "halved", "one outlier"],
)
def test_sweep_fails_only_if_a_figure_is_worse_beyond_the_noise(monkeypatch, capsys, name, values, is_regression):
    release, candidate = scheduling.Tree(scheduling.ROOT), scheduling.Tree(scheduling.ROOT, seed_offset=1)

    def measure_tree(tree, indexes, seeds):
        runs = {index: [Figures(*[10 + seed % 2] * 4) for seed in seeds] for index in indexes}
        if tree == candidate and 0 in runs:
            runs[0] = [figures._replace(**{name: values[-seed]}) for figures, seed in zip(runs[0], seeds, strict=True)]
        return runs

    monkeypatch.setattr(scheduling, "measure", measure_tree)

    assert scheduling.report(*scheduling.sweep(release, candidate)) == is_regression
    assert (f"{SHAPES[0]}: {name} 10.5 -> 21" in capsys.readouterr().out) == is_regression
