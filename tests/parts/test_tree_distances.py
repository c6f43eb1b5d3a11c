"""Distances in the tree of Birch SGD, compared with a tree that is built node by node."""

import jax
import numpy as np
import pytest

from elastic_jax import clocks, schedules

NUM_WORKERS = 4


def by_definition(read_steps):
    """Return the larger number of edges from either point to their closest common ancestor, for each gradient."""
    parents, ends, distances = {0: None}, [0], []

    def ancestors(node):
        return [node] if parents[node] is None else [node, *ancestors(parents[node])]

    for steps in read_steps:
        node, found = ends[-1], {}
        for place in np.argsort(steps, kind="stable"):
            one, other = ancestors(node), ancestors(ends[steps[place]])
            common = next(each for each in one if each in other)
            found[place] = max(one.index(common), other.index(common))
            parents[len(parents)] = node
            node = len(parents) - 1
        distances.append([found[place] for place in range(len(steps))])
        ends.append(node)
    return distances


def test_a_small_table_by_hand():
    table = [[0, 0], [0, 1], [1, 1]]
    assert schedules.tree_distances(table).tolist() == by_definition(table) == [[0, 1], [2, 1], [2, 3]]


@pytest.mark.parametrize(
    ("rule", "num_awaited", "largest"),
    [("k_sync", 3, 2), ("k_batch_fresh", 3, 2), ("k_async", 2, 3), ("k_async", 1, 3), ("k_async", 4, 3)],
)
def test_the_largest_distance_of_workers_in_turn(rule, num_awaited, largest):
    """It is K - 1 if no gradient is stale, and the largest staleness if K = 1."""
    schedule = getattr(schedules, rule)(NUM_WORKERS, num_awaited, clock=clocks.constant())
    steps = schedules.record(schedule, jax.random.key(0), 12).read_steps
    assert schedules.tree_distances(steps).tolist() == by_definition(steps)
    assert schedules.tree_distances(steps).max() == largest


@pytest.mark.parametrize("wrong", [[0, 0], [[1]], [[-1]], [[0.0]], "table"])
def test_other_tables_are_refused(wrong):
    with pytest.raises((TypeError, ValueError), match=r"^read_steps"):
        schedules.tree_distances(wrong)
