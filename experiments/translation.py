"""How well does a transformer translate if a swarm trains it with equally many gradients?

A transformer learns to translate LibreOffice's help pages from English to German. The task resembles WMT, but is much
easier: software manuals repeat their sentences, and only short ones are used. Whole pages are held out. Methods are
compared at the same number of gradients and examples. Large-batch Adam takes one Adam step on the mean gradient of all
workers, every time: an outer Adam with H = 1 whose inner step is the gradient itself. It differs from `synchronous_sgd`
with Adam, in which each worker has its own Adam and the updates are averaged. In all other methods each worker has its
own Adam. The schedule counts the steps of an optimiser and is the same for all methods: it rises to the configured step
size and then falls as a cosine. Each method has the step size with the lowest validation loss after shorter runs.

The measure is BLEU on the held-out pages, with greedy decoding, for x and for one worker's parameters at the last step,
and also for the untranslated source. Seeds are paired: a seed is one starting point for all methods, and one order of
examples for those in which all workers are active. The size smoke does not need the corpus. Its task is to write a
sequence of numbers backwards, which tests the code and says nothing about languages.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import optax
from jax import Array
from jax.flatten_util import ravel_pytree
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, compressors, data, figures, metrics, run, stacked
from elastic_jax._reports.console import page
from elastic_jax.data import translation
from elastic_jax.problems import bleu, decoding, sequences, transformer
from elastic_jax.run._storage import run_folder
from elastic_jax.run._storage.measurements import Binary
from experiments.parts import curves, earlier, jobs, one_network, panels, record, runs, sweeps, tables
from experiments.parts.answer import Answer
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, at_least, between, claim, listed
from experiments.parts.settings import CHOICES

QUESTION = question_of(__doc__)
ANSWER = (
    "1.2 BLEU points worse than with large-batch Adam, and 1.0 better with 1.5 times as many gradients. Whether the "
    "gap exceeds one point is undecided."
)

PAPER_CORPUS = {"corpus": "wmt17"}
"""The field and the name of the folder by which `--set` gives the paper's own corpus."""
LARGE_BATCH = "large-batch Adam"
SWARM = "SwarmSGD, 8 bits"
"""SwarmSGD with random matchings of all workers after every two steps, and parameters sent by the lattice quantiser."""
PLAIN_SWARM = "SwarmSGD"
"""The same with unquantised parameters. This one also runs with more gradients."""
SOURCE = "the source itself"
REVERSAL = "reversal"
"""The task of the size smoke, which does not need a corpus."""
MARGIN = 5.0
"""BLEU points by which a translation must beat the untranslated source."""
ALLOWED = 1.0
"""BLEU points that a method may lose against large-batch Adam, and a worker against x."""


class Way(NamedTuple):
    """One way of training."""

    variant: str
    """A variant of `algorithms`."""
    takes_adam_as: str
    """Name of the argument of `build` that takes Adam."""
    others: Mapping[str, Any]
    """The other arguments."""
    rate_of: str = ""
    """After a search, use the step size of this method if it is also trained; otherwise its own."""


PAIRS: Mapping[str, Any] = {"local_steps": 2, "parallel": True}
WAYS: Mapping[str, Way] = {
    LARGE_BATCH: Way("outer_optimizer_sgd", "outer_optimizer", {"step_size": 1.0, "period": 1}),
    PLAIN_SWARM: Way("swarm_sgd", "optimizer", PAIRS),
    SWARM: Way("swarm_sgd", "optimizer", {**PAIRS, "quantizer": compressors.lattice(256)}, PLAIN_SWARM),
}
"""Methods; all others are compared with the first."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    corpus: str = translation.HELP
    """Name of a corpus in `data.load_translation`; "reversal" does not need one."""
    ways: tuple[str, ...] = field(default=(LARGE_BATCH, SWARM), metadata={CHOICES: lambda: WAYS})
    """The methods that are compared, large-batch Adam first."""
    num_subwords: int = 2000
    max_length: int = 28
    """Largest number of tokens; longer pairs are left out."""
    width: int = 128
    num_heads: int = 4
    num_layers: int = 2
    hidden_width: int = 512
    num_workers: int = 8
    batch_size: int = 8
    """Pairs of one worker."""
    num_steps: int = 2500
    """Gradients per worker, on average."""
    step_size: float = field(default=2e-3, metadata={record.FORMER_SMOKE: 1e-2})
    """Highest step size of the schedule."""
    warm_up: int = 300
    """Steps of an optimiser until the highest step size."""
    label_smoothing: float = 0.1
    """Label smoothing of the loss."""
    num_test: int = 2000
    """Largest number of test sentences."""
    num_points: int = 50
    """Points of a curve; each is a mean over equally many steps."""
    num_samples: int = 8
    """Number of translated sentences that the answer shows."""
    num_seeds: int = 3
    checkpoint_every: int = 500
    """Steps between two checkpoints, from which an interrupted run is resumed."""
    seed: int = 0
    multipliers: tuple[float, ...] = (1.0,)
    """Multiples of the gradients of SwarmSGD; ascending from 1."""
    search_steps: int = 0
    """Gradients per worker in the runs that find the best step size of each method; with 0 all use `step_size`."""
    num_search_seeds: int = record.added_field(1)
    num_validation: int = record.added_field(0)
    """Training pairs that are held out to judge step sizes; with 0 the training loss judges them."""
    resend: bool = field(default=True, metadata={record.FORMERLY: False})
    """Quantised messages that were decoded wrongly are sent again in full."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        corpus=REVERSAL,
        width=32,
        num_heads=2,
        num_layers=1,
        hidden_width=64,
        num_workers=4,
        num_steps=240,
        step_size=3e-3,  # larger steps amplify rounding
        warm_up=50,
        num_test=200,
        num_points=12,
        num_samples=3,
        num_seeds=2,
    ),
    "small": Config(
        max_length=20,
        width=64,
        num_layers=1,
        hidden_width=256,
        num_steps=1200,
        warm_up=150,
        multipliers=(1.0, 1.5),
        ways=(LARGE_BATCH, PLAIN_SWARM),
        step_size=0.016,
        search_steps=400,
        num_search_seeds=2,
        num_validation=1000,
        num_seeds=8,
    ),
    "paper": Config(
        num_subwords=4000,
        max_length=64,
        width=256,
        num_layers=3,
        hidden_width=1024,
        num_workers=16,
        batch_size=16,
        num_steps=6000,
        warm_up=800,
        num_points=100,
        num_seeds=5,
        ways=tuple(WAYS),
        multipliers=(1.0, 1.5),
        search_steps=1200,
        num_search_seeds=2,
        num_validation=1000,
    ),
}


class Corpus(NamedTuple):
    """Rows of tokens and the corresponding texts."""

    dataset: data.Dataset
    sources: list[str]
    """Texts of the test rows."""
    references: list[str]
    """Texts of the test rows."""
    as_texts: Callable[[np.ndarray], list[str]]
    """Decodes rows int[m, t] of the target language."""


@dataclass(frozen=True)
class Sample:
    """One sentence: the source, the reference, and the translation by each method."""

    source: str
    reference: str
    outputs: dict[str, str]


@dataclass(frozen=True)
class TranslationAnswer(Answer):
    """An answer with sample translations."""

    samples: tuple[Sample, ...] = ()
    score: str = ""
    """The signature of BLEU."""


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all methods and score the translations; the last result is the untranslated source."""
    corpus = load(config)
    problem = build_problem(config, corpus)
    source_bleu = bleu.corpus_bleu(corpus.sources, corpus.references)
    num_pairs = len(corpus.dataset.train_inputs)
    page().print(f"{num_pairs} pairs, {len(corpus.sources)} to translate: copying {source_bleu:.1f}")
    step_size = cache(partial(best_step_size, config, problem, run_dir))

    def measure_setting(setting: tuple[str, float]) -> Result:
        name, multiplier = setting
        # not needed if all seeds are kept
        program = cache(lambda: build(config, problem, name, step_size=step_size(name), multiplier=multiplier))
        piece_name = piece(name, multiplier)
        compute = partial(train, config, problem, program, run_dir / "runs" / piece_name)
        seeds = record.kept_seeds(run_dir, piece_name, config.num_seeds, compute)
        row = result(config, corpus, name, multiplier, step_size(name), seeds)
        page().print(f"{row['way']}: BLEU {row['bleu'].mean():.1f}")
        return row

    return Results([*jobs.each(measure_setting, settings(config)), {"way": SOURCE, "bleu": source_bleu}])


def result(
    config: Config, corpus: Corpus, name: str, multiplier: float, step_size: float, kept: record.Arrays
) -> Result:
    """Return the scores of one method; `copies` counts how often a worker sent all parameters, on average."""
    scores = {
        model: np.array([bleu.corpus_bleu(corpus.as_texts(seed), corpus.references) for seed in kept[model]])
        for model in ("of_mean", "of_worker")
    }
    num_points = config.num_points
    return {
        "way": title(name, multiplier),
        "multiplier": multiplier,
        "step_size": step_size,
        "copies": kept["copies"],
        "test_loss": kept["test_loss"],
        "bleu": scores["of_mean"],
        "bleu_of_worker": scores["of_worker"],
        "gradients": (np.arange(num_points) + 0.5)[None] * (multiplier * config.num_steps / num_points),
        "loss": curves.in_stretches(kept["losses"], num_points),
    }


def title(name: str, multiplier: float) -> str:
    """Return the name of a method in tables, claims and figures."""
    return name if multiplier == 1 else f"{name}, gradients × {multiplier:g}"


def settings(config: Config) -> list[tuple[str, float]]:
    """Return (method, multiple of the gradients): all methods at equal gradients, then the swarm with more."""
    multipliers = config.multipliers[1:] if PLAIN_SWARM in config.ways else ()
    return [*((name, 1.0) for name in config.ways), *((PLAIN_SWARM, multiplier) for multiplier in multipliers)]


def piece(name: str, multiplier: float = 1.0) -> str:
    """Return the name of a method's files."""
    return record.piece_name(name if multiplier == 1 else f"{name} {multiplier:g}")


def best_step_size(config: Config, problem: base.Problem, run_dir: Path, name: str) -> float:
    """Return a method's step size with the lowest loss at the end of short runs, on separate seeds.

    A swarm and large batches need different step sizes: the length of Adam's steps hardly depends on the gradient's
    norm, and the mean of n noisy steps is about √n shorter than one step on the mean gradient.
    """
    if not config.search_steps:
        return config.step_size
    if WAYS[name].rate_of in config.ways:
        name = WAYS[name].rate_of
    short = replace(
        config, num_steps=config.search_steps, warm_up=config.warm_up * config.search_steps // config.num_steps
    )
    if config.num_validation:
        corpus = load(config)
        dataset = sweeps.for_validation(corpus.dataset, config.num_validation)
        problem = build_problem(config, corpus._replace(dataset=dataset))

    def cost(step_size: float) -> float:
        program = build(short, problem, name, step_size=step_size)
        trials = (
            follow(short, problem, program, config.num_seeds + offset) for offset in range(config.num_search_seeds)
        )
        if config.num_validation:
            return float(np.mean([problem.evaluate(trial.params)["test_loss"] for trial in trials]))
        losses = np.array([trial.history["losses"][1] for trial in trials])
        return float(losses[:, -losses.shape[1] // 10 :].mean())

    return sweeps.best(sweeps.kept_search(run_dir, f"{piece(name)}_search", cost, config.step_size))


@lru_cache(maxsize=1)
def load(config: Config) -> Corpus:
    """Load the corpus with the first `num_test` test pairs."""
    if config.corpus == REVERSAL:
        dataset = sequences.reversal(num_test=config.num_test)
        return Corpus(dataset, as_numbers(dataset.test_inputs), as_numbers(dataset.test_targets), as_numbers)
    corpus = data.load_translation(
        config.corpus, num_subwords=config.num_subwords, max_length=config.max_length, num_test=config.num_test
    )
    sources = [pair.source for pair in corpus.test]
    references = [pair.target for pair in corpus.test]
    return Corpus(corpus.dataset, sources, references, corpus.subwords.decode)


def as_numbers(tokens: np.ndarray) -> list[str]:
    """Write each row as numbers separated by blanks: int[m, t] -> m texts."""
    return [" ".join(str(token) for token in row if token >= sequences.FIRST_WORD) for row in tokens]


def build_problem(config: Config, corpus: Corpus) -> base.Problem:
    """Build the transformer."""
    return transformer.build(
        num_workers=config.num_workers,
        dataset=corpus.dataset,
        batch_size=config.batch_size,
        seed=config.seed,
        width=config.width,
        num_heads=config.num_heads,
        num_layers=config.num_layers,
        hidden_width=config.hidden_width,
        label_smoothing=config.label_smoothing,
    )


class Program(NamedTuple):
    """A program that is compiled once for all seeds of a method."""

    algorithm: base.Algorithm
    num_steps: int
    measured: Mapping[str, metrics.Metric]


def build(
    config: Config, problem: base.Problem, name: str, *, step_size: float | None = None, multiplier: float = 1.0
) -> Program:
    """Build the algorithm of a method and its number of steps; Adam's moments are those of arXiv 1706.03762 (recalled).

    Its highest step size is `step_size`, by default the configured one. It uses `multiplier` times as many gradients.
    """
    way = WAYS[name]
    gradients = round(config.num_steps * multiplier)
    highest = config.step_size if step_size is None else step_size
    schedule = optax.warmup_cosine_decay_schedule(0.0, highest, config.warm_up, gradients)
    adam = optax.adam(schedule, b2=0.98, eps=1e-9)
    algorithm = algorithms.variant(way.variant).build(
        problem.oracle,
        num_workers=config.num_workers,
        **{way.takes_adam_as: adam, **way.others},
        **({"resend": config.resend} if "quantizer" in way.others else {}),
    )
    num_active = base.num_active(algorithm, runs.start(problem, config.seed), problem.data)
    num_steps = gradients * config.num_workers // num_active
    measured = {
        "losses": metrics.loss(1),
        "copies": one_network.copies_sent(num_steps),
        "view": Binary(first_view, num_steps),
    }
    return Program(algorithm, num_steps, measured)


def train(
    config: Config, problem: base.Problem, program: Callable[[], Program], folder: Path, number: int
) -> record.Arrays:
    """Train one seed; return its losses, the bits sent, and the translations by x and by one worker as tokens."""
    folder = folder.with_name(f"{folder.name}_{number}")
    run_program = program()
    view = "view"
    stored = run_folder.read_config(folder / run_folder.CONFIG)
    if stored and view not in stored["run"]["metrics"]:  # an earlier version has begun to write the view as text
        measured = {**run_program.measured, "worker": metrics.metric(first_view, run_program.num_steps)}
        del measured[view]
        run_program = run_program._replace(measured=measured)
        view = "worker"

    result = follow(config, problem, run_program, number, run_dir=folder, checkpoint_every=config.checkpoint_every)
    worker = ravel_pytree(result.params)[1](result.history[view][1][-1])
    return {
        "losses": np.asarray(result.history["losses"][1], np.float64),
        "copies": result.history["copies"][1][-1] / config.num_workers,
        "test_loss": np.asarray(problem.evaluate(result.params)["test_loss"], np.float64),
        "of_mean": translate(problem, result.params),
        "of_worker": translate(problem, worker),
    }


def follow(config: Config, problem: base.Problem, program: Program, number: int, **others: Any) -> run.Result:
    """Run one seed from its own starting point."""
    options = {"num_steps": program.num_steps, "metrics": program.measured, **others}
    return runs.of_one(program.algorithm, problem, number, seed=config.seed, **options)


def first_view(moment: metrics.Moment) -> Array:
    """Return the parameters of the first active worker: float[d]."""
    return ravel_pytree(stacked.first(moment.info.views))[0]


def translate(problem: base.Problem, params: base.Params) -> np.ndarray:
    """Translate the test sources: int32[m, t], up to the largest target length."""
    sources, targets = problem.evaluate.keywords["examples"]  # type: ignore[attr-defined]  # a partial, of `supervised`
    module = problem.init.keywords["module"]  # type: ignore[attr-defined]  # the same
    return decoding.greedy(params, sources, module=module, max_length=targets.shape[1])


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge that each method translates, that none loses much against large-batch Adam, and no worker against x.

    The paper says that its swarm translates as well at the end, but not after how many gradients, so its claim is
    judged by the swarm with the most gradients.
    """
    *trained, source = results
    reference = results.only(way=LARGE_BATCH)
    max_multiplier = max(row["multiplier"] for row in trained)
    level = bands.simultaneous(len(trained))
    for row in trained:
        name = row["way"]
        scores = row["bleu"]
        text = f"{name}: BLEU of x minus that of the source itself"
        yield claim(text, bands.of_mean(scores - source["bleu"], level), at_least(MARGIN), id="learnt")
        if row is not reference:
            text = f"{name}: BLEU of one worker minus that of x"
            yield claim(text, bands.of_mean(row["bleu_of_worker"] - scores, level), at_least(-ALLOWED), id="one_worker")
            text = f"{name}: BLEU of x minus that of {LARGE_BATCH}"
            source_of_claim = PAPER if row["multiplier"] == max_multiplier else OURS
            band = bands.of_mean(scores - reference["bleu"], bands.simultaneous(len(trained) - 1))
            yield claim(text, band, between(-ALLOWED, None), source=source_of_claim, id="against_large_batch")
            share = float((row["copies"] / reference["copies"]).mean())
            text = f"{name}: bits that a worker sends / those with {LARGE_BATCH}"
            yield Claim.compare(text, share, "<", 1, id="traffic")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method, and one for the untranslated source."""
    *trained, source = results
    lines = [
        {
            "": row["way"],
            "step size": row["step_size"],
            "training loss": row["loss"][:, -1],
            "held-out loss": row["test_loss"],
            "copies": row["copies"],
            "BLEU of x": row["bleu"],
            "of one worker": row["bleu_of_worker"],
        }
        for row in trained
    ]
    lines.insert(0, {**dict.fromkeys(lines[0]), "": SOURCE, "BLEU of x": source["bleu"]})
    caption = f"{config.num_seeds} seeds; held-out pages; copies: of all parameters, sent by a worker"
    caption += "; 95 % confidence intervals; one worker: before the last step and its communication"
    return [tables.titled(lines, load(config).dataset.name, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw training losses, and the final BLEU relative to large-batch Adam."""
    rows = results.without(way=SOURCE)
    colors = figures.COLORS[: len(rows)]
    figure, [[left, right]] = figures.panels(1, 2, height=2.4)
    for row, color in zip(rows, colors, strict=True):
        figures.draw(left, row["gradients"][0], bands.of_mean(row["loss"]), color=color, label=row["way"])
    left.set(xlabel="gradients of a worker", ylabel="training loss (nats per token)")

    gains = rows["bleu"][:, 1:] - rows["bleu"][:, :1]
    text = f"BLEU minus that of {rows['way'][0]}"
    panels.differences(right, gains, [way.replace(", ", ",\n") for way in rows["way"][1:]], text, color=colors[1:])
    figures.legend(figure, [left, right], columns=4)
    return figure


def samples(config: Config, run_dir: Path) -> tuple[Sample, ...]:
    """Return the first test sentences with their translations by x of each method's first seed."""
    corpus = load(config)
    outputs = {}
    for name, multiplier in settings(config):
        first_seed = record.kept(run_dir, f"{piece(name, multiplier)}_0", dict, is_lasting=True)
        outputs[title(name, multiplier)] = corpus.as_texts(first_seed["of_mean"][: config.num_samples])
    return tuple(
        Sample(source, corpus.references[index], {name: texts[index] for name, texts in outputs.items()})
        for index, source in enumerate(corpus.sources[: config.num_samples])
    )


def show_samples(config: Config, run_dir: Path) -> None:
    """Print some sentences, their references and their translations."""
    for sample in samples(config, run_dir):
        page().print(f"\n{sample.source}\n  = {sample.reference}")
        for name, output in sample.outputs.items():
            page().print(f"  > {output}  ({name})")


def add_samples(answer: Answer, config: Config, run_dir: Path) -> TranslationAnswer:
    """Return the answer with sample translations."""
    return TranslationAnswer(**vars(answer), samples=samples(config, run_dir), score=bleu.signature())


judged = experiment(
    QUESTION, measure=measure, claims=claims, plot=plot, table=table, remarks=show_samples, extend=add_samples
)


def main(config: Config, *, size: str, run_dir: Path) -> TranslationAnswer:
    """Run the experiment and add sample translations to its answer."""
    if stored := earlier.opened(QUESTION, size, config, run_dir):
        path = run_dir / "answer.json"
        stored_json = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        sentences = tuple(Sample(**sample) for sample in stored_json.get("samples", ()))
        return TranslationAnswer(**vars(stored), samples=sentences, score=stored_json.get("score", ""))
    return cast(TranslationAnswer, judged(config, size=size, run_dir=run_dir))
