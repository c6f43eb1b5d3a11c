"""Execute size paper of every experiment: all its methods, with its own loaders, options, claims and figure.

Only steps, widths, seeds and examples are cut down, so the verdicts mean nothing. Depths, numbers of workers, periods,
augmentation, bfloat16 and searches stay. A set of the LIBSVM site that has not been fetched is replaced by random
numbers, and the report says so.
"""

import logging
import re

import contract
import jax
import pytest

import experiments
from elastic_jax import data
from elastic_jax.data import checksums, stand_ins
from elastic_jax.problems import resnet
from experiments.parts import images, language_training, settings, table_cells

MAY_BE_CUT = {
    "steps": r"num_(\w+_)?steps|search_steps|(num_|pilot_)?epochs|(num_)?(gradients|rounds)|horizon"
    r"|num_(updates|slow_grads|points|times)|parallel_time|warm_up|batches|copies|(fast|slow)_seconds",
    "widths": r"channels|(hidden_)?widths?|num_heads|dim|num_subwords",
    "seeds": r"num_(\w+_)?(seeds|splits)|^seeds",
    "examples": r"num_(examples|train|test|validation)|batch_size|length",
}
CNN = "channels=2,2,2 num_examples=256 num_test=32 batch_size=1"
VGG = "channels=2,2,2,2,2 num_examples=200 num_test=16 batch_size=2 num_epochs=2"
RESNET = "num_examples=128 num_test=8 batch_size=1"
TEXT = "num_subwords=300 length=4 num_train=512 num_test=8 width=8 num_heads=1 batch_size=1"
CUTS = {
    "adasync_against_fixed": f"{CNN} num_validation=32 horizon=70 num_times=4",
    "asynchronous_methods_in_time": "num_examples=640 num_test=100 horizon=8 num_times=10",
    "asynchronous_outer_steps": "num_examples=1024 num_test=64 dim=8 width=16 num_rounds=8",
    "corrections_at_equal_bits": "num_steps=1000 copies=100 fast_seconds=200 slow_seconds=2000",
    "different_data_in_time": "batch_size=1 num_slow_grads=4",
    "distance_and_cost": f"{CNN} widths=2,2 num_steps=8",
    "ef21_against_classic": "num_steps=100",
    "elastic_constants_in_training": "channels=2,2,2 num_examples=256 batch_size=1 num_steps=20 num_points=4",
    "elastic_scheduler": f"{RESNET} width=2 num_validation=8 num_steps=8 num_points=4",
    "enough_bandwidth": "",
    "error_against_time": "horizon=2000 num_points=12",
    "error_feedback_in_shared_memory": f"{RESNET} num_validation=8 num_gradients=80 num_points=2",
    "error_floors": f"{VGG} num_steps=400",
    "error_runtime_trade_off": f"{VGG} num_steps=960",
    "families_on_digits": "num_gradients=640 batch_size=2",
    "families_on_resnet": "width=2 batch_size=2 num_validation=8 epochs=0.064 pilot_epochs=0.016 num_points=2",
    "fedbuff_local_steps": "num_updates=200",
    "gossip_with_an_anchor": f"{RESNET} num_validation=8 epochs=1",
    "heterogeneous_shards": "channels=1,1,1 num_examples=512 num_test=16 batch_size=1 num_steps=256",
    "how_b_scales": "num_steps=80",
    "how_many_to_wait_for": "num_steps=40",
    "incomplete_outer_gradients": f"{TEXT} num_steps=400 warm_up=4",
    "local_against_gossip": f"{CNN} num_steps=1920 network.num_steps=120",
    "local_gd_floors": "num_steps=640",
    "low_communication_training": f"{TEXT} num_steps=60 num_points=4",
    "niid_bench": "num_examples=400 num_test=64 batch_size=16 epochs=1 num_rounds=2",
    "outer_error_memory": f"{TEXT} num_steps=60 num_points=4",
    "outer_momentum": "channels=1,1,1 num_examples=256 num_test=16 batch_size=1 num_steps=100",
    "pipeline_delay": TEXT.replace("batch_size=1", "batch_size=8 num_steps=60"),  # its claims divide by what is learnt
    "proxskip_rounds": "num_steps=1000",
    "quantised_swarm": f"{RESNET} epochs=0.4 num_points=4",
    "relay_sgd": "channels=2,2,2,2,2 num_examples=1600 num_test=16 batch_size=32 epochs=2",
    "run_time_by_period": "",
    "slow_and_stale_time": "gradients=40 warm_up=4 rounds=200 num_updates=100",
    "speed_up_in_n": "num_steps=100",
    "swarm_against_others": f"{RESNET} num_validation=8 epochs=0.4 num_points=2",
    "swarm_all_at_once": f"{RESNET} num_validation=8 epochs=0.8 num_steps=400",
    "swarm_spread": "dim=4 parallel_time=40",
    "swarm_time_per_batch": "warm_up=6 batches=24 gradients=600",
    "translation": "num_subwords=300 width=8 num_heads=1 hidden_width=8 batch_size=1 num_steps=8 warm_up=2 num_test=8 "
    "num_points=4 search_steps=4 num_validation=8",
    "variable_step_size": "num_steps=200 batch_size=4",
    "who_computes_next": "num_steps=400",
}


def few_examples(name, *given, load=data.load, **options):
    """Cut the examples, and the width of regressions on MNIST, for which experiments have no fields."""
    dataset = load(name, *given, **options)
    if name in ("w8a", "phishing"):  # not the first ones, which may have one label
        return dataset._replace(train_inputs=dataset.train_inputs[::17], train_targets=dataset.train_targets[::17])
    if name not in stand_ins.IMAGES:
        return dataset
    return images.reduced(images.some(dataset, 2000, 200), 7 if name == "mnist" else 1)


def cut_down(name):
    config = experiments.experiment(name).SIZES["paper"]
    seeds = [field for field in settings.of(config) if re.search(MAY_BE_CUT["seeds"], field)]
    fewest = [f"{field}={1 if re.search('search|tuning', field) else 2}" for field in seeds]
    return settings.changed(config, [*CUTS[name].split(), *fewest])


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", experiments.names())
def test_only_steps_widths_seeds_and_examples_are_cut(name):
    for field in settings.differences(cut_down(name), experiments.experiment(name).SIZES["paper"]):
        assert re.fullmatch("|".join(MAY_BE_CUT.values()), field.rpartition(".")[2])


@pytest.mark.paper
@pytest.mark.filterwarnings("ignore:the baseline, .* is published")
@pytest.mark.filterwarnings(r"ignore:.*test part.*empty")  # regressions need only the training file
@pytest.mark.parametrize("name", experiments.names())
def test_size_paper_runs_to_its_figure(name, tmp_path, as_users_run, monkeypatch):
    script, config, build = experiments.experiment(name), cut_down(name), resnet.build
    jax.clear_caches()  # hundreds of programs would fill the memory
    monkeypatch.setattr(resnet, "build", lambda **options: build(**options | {"width": 2}))
    monkeypatch.setattr(data, "load", few_examples)
    monkeypatch.setattr(table_cells, "is_as_published", lambda *_: True)  # or a table would tune its step sizes
    monkeypatch.setitem(script.SIZES, "paper", config)  # with changes, a failure of the claims would only be a warning
    with stand_ins.allowed() as replaced:
        answer = script.main(config, size="paper", run_dir=tmp_path)
    assert replaced <= checksums.LIBSVM.keys(), "run `make data` first"
    if replaced:
        logging.getLogger(name).warning("random numbers replaced %s", sorted(replaced))
    assert answer.claims
    contract.check_files(script, answer, tmp_path, 20_000)
    assert not list(tmp_path.glob("pieces/*.running"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["incomplete_outer_gradients", "low_communication_training", "outer_error_memory"])
def test_a_language_model_reads_its_text_at_most_four_times(name):
    config = experiments.experiment(name).SIZES["paper"]
    most_workers = max((config.num_workers, *getattr(config, "other_workers", ())))
    assert config.num_steps * most_workers * config.batch_size <= 4 * config.num_train


@pytest.mark.slow
def test_a_text_with_too_few_windows_gives_a_warning(tmp_path):
    path = tmp_path / "short.txt"
    path.write_text("".join(f"this is line {number}\n" for number in range(500)), encoding="utf-8")
    fields = {"text": str(path), "num_subwords": 30, "length": 4}
    with pytest.warns(UserWarning, match=r"num_train = 50000.*short.txt .*\d+ training windows"):
        dataset = language_training.Sizes(**fields).load()
    language_training.Sizes(**fields, num_train=len(dataset.train_inputs)).load()  # a warning would be an error
