"""The two published tables: RelaySGD's equations, batches of cells, tuning, agreement, and a user's row."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import algorithms, data, oracles
from experiments import niid_bench, relay_sgd
from experiments.parts import table_cells
from experiments.parts.experiment import Results

pytestmark = pytest.mark.slow


def relay_by_edges(centres, parent, num_steps, step_size):
    """The authors' form for one entry: messages with counts, and x_0 = 1 for the models that have not arrived."""
    n = len(centres)
    edges = [edge for child, above in parent.items() for edge in ((child, above), (above, child))]
    x, sent = np.ones(n), dict.fromkeys(edges, np.zeros(2))
    for _ in range(num_steps):
        own = np.column_stack([x - step_size * (x - centres), np.ones(n)])
        sent = {(i, j): own[i] + sum(sent[k, to] for k, to in edges if to == i and k != j) for i, j in edges}
        sums, counts = np.array([own[i] + sum(sent[k, to] for k, to in edges if to == i) for i in range(n)]).T
        x = (sums + n - counts) / n
    return x


@pytest.mark.ci
@pytest.mark.parametrize("n", [1, 7, 16])
def test_relay_sgd_follows_the_authors_form(n):
    centres, oracle = (
        np.random.default_rng(0).normal(size=(n, 2)),
        oracles.from_loss(lambda x, c: jnp.sum((x - c) ** 2) / 2),
    )
    algorithm = algorithms.variant(relay_sgd.RELAY).build(oracle, num_workers=n, step_size=0.3)
    state, step = algorithm.init(jax.random.key(0), jnp.ones(2)), jax.jit(algorithm.step)
    for _ in range(9):
        state, _ = step(jax.random.key(0), state, centres)
    trees = {i: i // 2 for i in range(1, n)}, {n - 1 - i: n - 1 - i // 2 for i in range(1, n)}
    expected = [relay_by_edges(centres[:, entry], tree, 9, 0.3) for entry, tree in enumerate(trees)]
    np.testing.assert_allclose(state.local_params.T, expected, atol=1e-12)


@pytest.mark.usefixtures("as_users_run")
def test_relay_sgd_obeys_the_laws():
    assert exit_status("check", relay_sgd.RELAY) == 0


@pytest.mark.ci
def test_the_split_of_relay_sgd_is_the_more_unequal_the_smaller_alpha_is():
    labels = np.arange(8000) % 10
    shares = []
    for alpha in (None, 1.0, 0.1, 0.01):
        order = relay_sgd.split_order(labels, 16, alpha, 0)
        assert sorted(order) == list(range(8000))
        shares.append(np.mean([np.bincount(shard).max() / 500 for shard in labels[order].reshape(16, -1)]))
    assert shares == sorted(shares)


@pytest.mark.ci
def test_the_schedule_is_the_published_one():
    sizes = relay_sgd.schedule(2.0, 200)(np.array([0, 1, 5, 149, 150, 179, 180]))
    np.testing.assert_allclose(sizes, [0, 0.4, 2, 2, 0.2, 0.2, 0.02], rtol=1e-6)


@pytest.mark.ci
def test_tuning_widens_each_column_until_its_best_is_inside():
    best = [0.1, 0.8, 0.0125]

    def scores_of(_, lanes):
        return [np.nan if size > 2 * best[column] else 9 - abs(np.log(size / best[column])) for column, size in lanes]

    assert relay_sgd.tune(scores_of, (0.05, 0.1, 0.2), 3) == best


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ours", "published", "verdicts"),
    [
        (86.7, (88.4, None), [True]),
        (86.6, (88.4, None), [False]),
        (90.2, (88.4, None), [False]),
        (98.95, (99.2, None), [True]),
        (70.0, (63.4, 68.2), [True]),
        (50.0, (None, None), []),
    ],
)
def test_the_rule_for_agreement(ours, published, verdicts):
    cell = {"method": "a", "column": "b", "accuracy": np.array([ours / 100])}
    cell |= dict(zip(("published", "also_published"), published, strict=True))
    cells = Results([cell | {"is_fragile": is_fragile} for is_fragile in (False, True)])
    assert [claim.holds for claim in table_cells.agreements(cells)] == verdicts


@pytest.mark.ci
def test_every_cell_of_size_paper_has_its_published_value_and_another_set_up_has_none():
    paper = niid_bench.SIZES["paper"]
    cells = [(method, name, split) for method in paper.methods for name in paper.datasets for split in paper.splits]
    assert all(niid_bench._published(paper, *cell)["published"] for cell in cells)
    assert (
        niid_bench._published(niid_bench.SIZES["small"], "FedProx", "fashion_mnist", "dirichlet")["published"] == 88.6
    )
    assert not niid_bench._published(replace(paper, num_rounds=5), *cells[0])["published"]
    paper = relay_sgd.SIZES["paper"]
    titles = {relay_sgd.row_of(paper, method).title for method in paper.methods}
    assert titles == {line["method"] for line in table_cells.read("relay_sgd")}


@pytest.mark.usefixtures("as_users_run")
def test_a_batch_of_cells_gives_what_each_gives_alone():
    config = replace(relay_sgd.SIZES["smoke"], epochs=2)
    problem, labels = relay_sgd._load(config)
    batches = relay_sgd.batches_of(config, relay_sgd.row_of(config, "d2_momentum"), problem)
    split = partial(relay_sgd.shards_of, problem, labels, seed=0)
    together = batches.train(
        [{"step_size": 0.02, "first_shard": 0.0}, {"step_size": 0.01, "first_shard": 16.0}], split((1.0, 0.1)), 0
    )
    alone = batches.train([{"step_size": 0.01, "first_shard": 0.0}], split((0.1,)), 0)
    one_image = 1.01 / len(data.load("digits").test_targets)
    np.testing.assert_allclose(together["accuracy"][1], alone["accuracy"][0], atol=one_image)
    assert np.abs(together["accuracy"][0, -1] - alone["accuracy"][0, -1]) > 5 * one_image


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize("like", ["gossip", "asynchronous"])
@pytest.mark.parametrize(
    "table", ["niid_bench --set methods=FedAvg network=mlp", "relay_sgd --set methods=gossip alphas=1 seeds=0"]
)
def test_a_users_file_gets_a_row_and_an_edit_trains_only_that_again(table, like, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = Path(f"{like}_for_{table.split()[0]}.py")  # a module of its own, since an imported name is taken
    assert exit_status("new", file.stem, "--like", like) == 0
    words = "reproduce", *table.split(), "--smoke", "--run-dir", "run", "--algorithm", f"./{file}"
    assert exit_status(*words) == 0
    lines = json.loads(Path("run/answer.json").read_bytes())["table"].splitlines()
    assert float(next(line for line in lines if file.stem in line).split("|")[2]) > 30
    assert like in Path("run/table.tex").read_text(encoding="utf-8")

    file.write_text(file.read_text(encoding="utf-8") + "\n", encoding="utf-8")
    assert exit_status(*words, "--status", "--json", "out.json") == 0
    left = [piece["name"] for piece in json.loads(Path("out.json").read_bytes())["pieces"] if piece["state"] == "left"]
    assert [name.startswith(file.stem) for name in left] == [True]


@pytest.mark.ci
def test_other_experiments_take_no_row(capsys):
    assert exit_status("reproduce", "swarm_spread", "--algorithm", "ddp") == 2
    assert "niid_bench" in capsys.readouterr().err
