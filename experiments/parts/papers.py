"""Compare the figures and tables of the papers with the results of this project: docs/papers.md and other_papers.md.

Outcomes come from the answers in docs/experiments. A figure's status and the owner of its claims follow from its row
alone, never from a result: a set-up that cannot refute a paper cannot confirm it.
"""

import math
import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import experiments
from experiments.parts import judging, tables

SAME = "the same"
IN_WORDS = {
    ">= ": "at least ",
    "<= ": "at most ",
    "> ": "above ",
    "< ": "below ",
    ", simultaneously": ", with intervals widened for multiple tests",
}
SENTENCES = tomllib.loads((Path(__file__).parents[1] / "claims.toml").read_text(encoding="utf-8"))
"""{experiment: {id of a claim: what it says}}."""
MARKS = "Of a paper that is marked *recalled* or *second hand*, [the text was not read](sources.md)."
COMPARED, ADAPTED, FITTED = "compared with published values", "tested in our own set-up", "fitted to published values"
IN_TABLES = {COMPARED: "compared", ADAPTED: "own set-up", FITTED: "fitted"}
NUM_MAIN = 5
"""The first entries of `PAPERS` are on the first page: four papers, and the later version of one."""


class Row(NamedTuple):
    """A figure, a table or a statement of a paper."""

    name: str
    experiment: str = ""
    """A name of `experiments`; empty if the row is not run."""
    sign: str = ""
    """Regular expression for the claims of the row, in that experiment."""
    set_up: str = SAME
    """Differences from the paper; without an experiment, why the row is not run."""
    size: str = ""
    """The same as `sign`, for the claims that compare with published values."""
    finding: str = ""
    """The outcome in words, where a count of the claims would mislead."""

    @property
    def status(self) -> str:
        """Return what was done, which does not depend on the outcome."""
        if not self.experiment:
            return "not run"
        if isinstance(self, Fitted):
            return FITTED
        return ADAPTED if isinstance(self, Adapted) else COMPARED


class Adapted(Row):
    """A row whose protocol or limits are ours. Its claims are ours too, whether they hold or fail."""

    __slots__ = ()


class Fitted(Row):
    """A row for which a constant was fitted to the published values, so that it reproduces nothing."""

    __slots__ = ()


class Paper(NamedTuple):
    """The rows of one paper."""

    title: str
    link: str
    mark: str
    """The mark of the paper, as in docs/sources.md."""
    found: str
    """A sentence that says what was found."""
    rows: tuple[Row, ...]
    main: str = ""
    """The experiment with its main result; default that of the first row."""
    authors: str = ""
    """Surnames by which `find` knows the paper, separated by blanks."""
    is_later_version: bool = False
    """True if it is a later version of the paper before it."""

    @property
    def caveat(self) -> str:
        """Return a sentence that says that the paper was not read; "" if it was."""
        known = {"recalled": "recalled from memory", "second hand": "known at second hand"}.get(self.mark)
        return f"The text of {self.title} was not read: what is attributed to it is {known}." if known else ""

    @property
    def experiments(self) -> dict[str, list[str]]:
        """Return {experiment: the figures and statements that it tests}, the main one first."""
        names = filter(None, (self.main, *(row.experiment for row in self.rows)))
        return {name: [row.name for row in self.rows if row.experiment == name] for name in names}


OWN = "our own"
OUR_BOUNDS = "our own, against the bounds that we prove, some of which are sharper than the paper's"
SMALL = "much smaller models, short runs"
RESNET = "ResNet-20 on CIFAR-10, with 4 workers, 15 epochs and one seed"
SCALED = "the paper's protocol, with a 25th of its steps and a much smaller model and batch"


def _diloco_row(name: str, compared: str) -> Row:
    """Make the row of a DiLoCo figure or table whose claims compare both sign and value."""
    return Adapted(name, "low_communication_training", compared, SMALL, compared)


def _diloco_protocol_row(name: str, changed: str, *others: str) -> Row:
    """Make the row of a DiLoCo figure or table that is run under the paper's protocol."""
    return Row(name, "incomplete_outer_gradients", changed, "; ".join([SCALED, *others]), f"({changed}).*published")


def _pipeline_row(name: str, compared: str) -> Row:
    """Make the row of a comparison whose claims compare both sign and value."""
    return Adapted(name, "pipeline_delay", compared, f"{SMALL}, with AdamW instead of AdamH", compared)


IN_TABLE = "^(?!drops,? sent again|messages late and lost|error feedback, (late|shared)).*"
"""The beginning of claims about a row of Table 1 of Elastic Consistency; the other constants are ours."""
LARGE = r"over that of|^figure .*published"
"""The claims that only size paper of an experiment on Cooperative SGD has, which follows the paper's protocol."""
SENT = "12.8 bits for each parameter instead of 16"


PAPERS = (
    Paper(
        "Slow and Stale Gradients Can Win the Race",
        "https://arxiv.org/abs/1803.01113",
        "read",
        "This is the version of 2018. Six of its figures are reproduced; in figure 6, half of the published times "
        "differ from ours.",
        (
            Row(
                "Figure 5: time per update, sync / async",
                "slow_and_stale_time",
                r"slope of log\(sync|sync / async with",
                "the same, with up to 100 workers",
                r"^figure 5,",
            ),
            Row(
                "Figure 6: time of 2000 updates for each K", "slow_and_stale_time", r"seconds of K-", size=r"^figure 6,"
            ),
            Adapted(
                "Figure 7: error bounds over time",
                "slow_and_stale_time",
                r"^figure 7",
                "the same, with constants that we chose, since the paper gives none",
            ),
            Row("Figure 8: loss over time for three servers", "error_against_time", r"^f after", size=r"^figure 8,"),
            Row(
                "Figure 9: step sizes that shrink with staleness",
                "variable_step_size",
                r", fixed (/|minus) variable$",
                size=r"published",
            ),
            Row(
                "Figure 10: K-async and K-batch-async",
                "error_against_time",
                "K-async / K-batch-async",
                "the same, by updates, because the paper's axis of seconds contradicts its caption",
                r"^figure 10,",
            ),
            Row(
                "Figure 11: K-sync by updates",
                "how_many_to_wait_for",
                "last quarter",
                size="by updates, K = .*published",
            ),
            Row("Figure 12: K-sync by time", "how_many_to_wait_for", "after .* s:", size="by seconds, K = .*published"),
            Row("Figures 13 and 14: mini-batch sizes", set_up="AlexNet on ImageNet, and the step size is not given"),
        ),
        main="error_against_time",
        authors="Dutta Joshi",
    ),
    Paper(
        "AdaSync",
        "https://arxiv.org/abs/2003.10579",
        "second hand",
        "In this later version, K grows during training. On CIFAR-10, five seeds cannot tell that from the best fixed "
        "K, so we neither confirm nor refute its better trade-off. Both learn faster than synchronous SGD.",
        (
            Adapted(
                "The best trade-off between error and run time",
                "adasync_against_fixed",
                "mean over times; the best of",
                "a CNN of our choice on CIFAR-10, with simulated compute times",
            ),
        ),
        authors="Dutta Wang Joshi",
        is_later_version=True,
    ),
    Paper(
        "Elastic Consistency",
        "https://arxiv.org/abs/2001.05918",
        "recalled",
        "Version 2 on arXiv, of 28 June 2020, is called *Elastic Consistency: A General Consistency Model for "
        "Distributed Stochastic Gradient Descent*, and its abstract ends on error feedback. The version of AAAI 2021 "
        "is called *Elastic Consistency: A Practical Consistency Model for Distributed Stochastic Gradient Descent*, "
        "and ends on the scheduler. "
        "Nothing is compared with its published values; in our own set-ups, no measured B significantly exceeds its "
        "bound, and [B tells only roughly what a relaxation costs](experiments/distance_and_cost.md).",
        (
            Adapted("Constants B of its relaxations", "how_b_scales", f"{IN_TABLE}measured / declared", OUR_BOUNDS),
            Adapted(
                "Constants B during training", "elastic_constants_in_training", f"{IN_TABLE}B_t / declared", OUR_BOUNDS
            ),
            Adapted("Faster convergence with more workers", "speed_up_in_n", "theorem's bound", OWN),
            Adapted(
                "Error feedback need not help asynchronous SGD (arXiv versions 1 and 2)",
                "error_feedback_in_shared_memory",
                "smallest advantage",
                SMALL,
                finding="at top 30 % it gains less than a point, as that sentence allows; "
                "with sparser messages it gains more",
            ),
            Adapted(
                "Error feedback need not help on a deep CNN",
                "families_on_resnet",
                "^top 30 % without.*: accuracy minus that of DDP control",
                RESNET,
                finding="at top 30 %, a run without error feedback ends within a point of DDP with the same settings; "
                "at top 10 %, error feedback gains 3 points",
            ),
            Adapted(
                "The elastic scheduler saves time at the same accuracy (AAAI version)",
                "elastic_scheduler",
                "that of (plain|the control)",
                f"{SMALL}; simulated seconds",
            ),
        ),
        main="elastic_scheduler",
        authors="Nadiradze Alistarh",
    ),
    Paper(
        "Cooperative SGD",
        "https://arxiv.org/abs/1808.07576",
        "read",
        "We follow the version of JMLR 2021, not those on arXiv. None of its loss curves is reproduced, since "
        "we have not run VGG-16 to the end; a model of its run times, "
        "fitted to two periods, gives the published time of the third.",
        (
            Adapted(
                "Theorem 1, figures 3b and 4: error floors",
                "error_floors",
                "theorem's network error",
                f"{OWN}; the paper's at size `paper`",
                LARGE,
                "the theorem's bound holds on a quadratic; the figures are not run",
            ),
            Adapted(
                "Figures 5 and 6: error over run time",
                "error_runtime_trade_off",
                "last quarter of all steps",
                f"{SMALL}; the paper's at size `paper`",
                LARGE,
                "after equally many steps, τ = 50 has a higher loss than τ = 1; the figures are not run",
            ),
            Fitted(
                "Figure 5: run times, 1.84 + 14.73/τ minutes",
                "run_time_by_period",
                "simulated minutes",
                "simulated seconds, fitted to τ = 1 and 24, so that only τ = 4 is a new point; the times in figures "
                "4c and 6 "
                "do not fit these constants",
                "simulated minutes",
            ),
            Adapted(
                "Equation 30: when gossip is ahead of longer periods",
                "local_against_gossip",
                "gossip predicted to win",
                f"{OWN}; the paper compares two bounds, not runs",
            ),
            Adapted(
                "An anchor improves gossip (Theorem 4 proves this for ζ)", "gossip_with_an_anchor", "^same period", OWN
            ),
        ),
        main="error_runtime_trade_off",
        authors="Wang Joshi",
    ),
    Paper(
        "SwarmSGD",
        "https://arxiv.org/abs/1910.12308",
        "recalled",
        "Nothing is compared with its published values. With all four relaxations, a swarm of 4 ends 1.6 points behind "
        "DDP on ResNet-20, in one seed. On our small models, a swarm of 8 is within a point of large batches at equal "
        "epochs, and a swarm of 32 is 2 points behind.",
        (
            Adapted("Workers stay together", "swarm_spread", "Γ / bound", OWN),
            Adapted(
                "The time per batch does not grow with the number of workers",
                "swarm_time_per_batch",
                r"seconds with \d+ workers / with \d+, largest",
                "simulated seconds",
            ),
            Adapted(
                "Quantised messages cost no accuracy",
                "quantised_swarm",
                r"^8 bits: .* minus that .* with exact messages$",
                SMALL,
            ),
            Adapted(
                "As accurate as large batches after more epochs",
                "swarm_against_others",
                "equal epochs: .* large batch",
                SMALL,
                finding="a measurement: within a point after equal epochs with 8 workers, and after twice as many "
                "with 32, "
                "but not after 1.4 times as many",
            ),
            Adapted(
                "As accurate as earlier decentralised methods", "swarm_against_others", "minus (A?D-PSGD|SGP)", SMALL
            ),
            Adapted(
                "Converges with all four relaxations at once",
                "swarm_all_at_once",
                "exponent of α",
                "a quadratic of our choice, and our limit of 0.8 for the exponent",
            ),
            Adapted(
                "As accurate as DDP with all four relaxations at once",
                "families_on_resnet",
                "^swarm: accuracy",
                RESNET,
                finding="1.6 points behind with equally many gradients",
            ),
            Adapted(
                "A transformer translates as well as with large batches",
                "translation",
                "gradients × .* minus that of large-batch",
                SMALL,
                finding="1.2 BLEU behind with equally many gradients, and 1.0 ahead with 1.5 times as many",
            ),
        ),
        main="swarm_against_others",
        authors="Nadiradze Alistarh",
    ),
    Paper(
        "First Analysis of Local GD on Heterogeneous Data",
        "https://arxiv.org/abs/1909.04715",
        "read",
        "Both figures are reproduced, with three settings that we had to infer.",
        tuple(
            Row(
                f"Figure {number}: floors of local gradient descent on {name}",
                "local_gd_floors",
                f"^{name}: floor",
                "the same; the number of workers, L and λ are inferred",
                f"^{name}, .*published",
            )
            for number, name in enumerate(("a5a", "mushrooms"), 1)
        ),
        authors="Khaled",
    ),
    Paper(
        "FedBuff (in the public experiments of Ortega and Jafarkhani)",
        "https://github.com/TomasOrtega/FLSim",
        "read",
        "The start of one experiment is reproduced: all 12 values are within 5 %.",
        (
            Row(
                "Logistic regression on mushrooms, by local steps",
                "fedbuff_local_steps",
                "^f − f",
                "the same, for the first 10,500 of 65,000 updates",
                "published",
            ),
        ),
    ),
    Paper(
        "AsGrad",
        "https://arxiv.org/abs/2310.20452",
        "read",
        "On other data sets, its three assignments end in the published order.",
        (
            Adapted(
                "Figure 1: shuffled assignment ends below random, and random below pure",
                "who_computes_next",
                "^b = 1, in steps: .*(random|shuffled),",
                "other data sets, compute times and start",
            ),
        ),
        authors="Islamov",
    ),
    Paper(
        "ProxSkip",
        "https://arxiv.org/abs/2202.09357",
        "read",
        "Figure 1c is reproduced with the authors' seed, which we inferred; other seeds do not confirm its values.",
        (
            Row(
                "Figure 1c: Scaffnew on w8a, by rounds",
                "proxskip_rounds",
                "^f − f",
                "the same, with the authors' seed (inferred); of the other methods only gradient descent",
                r"^round \d+, their ",
            ),
            Adapted(
                "Figure 1c with other seeds",
                "proxskip_rounds",
                r"^round \d+, our ",
                "other random rounds of averaging",
                r"^round \d+, our ",
            ),
        ),
        authors="Mishchenko",
    ),
    Paper(
        "EF21",
        "https://arxiv.org/abs/2106.05203",
        "second hand",
        "EF21 converges where classic error feedback stalls; one published value agrees, and the other is undecided.",
        (
            Row(
                "The poster: EF21 against classic error feedback on a9a",
                "ef21_against_classic",
                "least",
                "the same, from our own random starts",
                "published",
            ),
        ),
        authors="Richtárik Richtarik",
    ),
    Paper(
        "DiLoCo",
        "https://arxiv.org/abs/2311.08105",
        "read",
        "None of its figures is reproduced on our much smaller model, on which lost outer gradients cost far more.",
        (
            _diloco_protocol_row(
                "Table 2: comparison with one worker and data-parallel training", "one worker|data-parallel"
            ),
            _diloco_row("Table 2 in a short run without pretraining", "equal steps: perplexity"),
            _diloco_row("Table 3: numbers of workers, different shards", "DiLoCo, (8 workers|16 / 4|different)"),
            Row("Table 4: model sizes", set_up="up to 400 M parameters, more than two cores can train"),
            Row(
                "Table 6: pruned outer gradients",
                set_up="the paper prunes by sign, [our experiment](experiments/incomplete_outer_gradients.md) by size",
            ),
            _diloco_protocol_row("Figure 3: pretraining steps", "^0 % pretrained"),
            _diloco_row("Figure 4: averaging periods", "DiLoCo, H ="),
            Adapted(
                "Figure 6: outer optimisers",
                "outer_momentum",
                "Nesterov: loss of averaging",
                "a small CNN on images, trained for a short time",
            ),
            Adapted("Figure 6: Nesterov momentum against averaging", "incomplete_outer_gradients", "averaging", SCALED),
            _diloco_protocol_row(
                "Figure 8: lost outer gradients", "50 % lost", "a lost gradient counts as 0 in the mean"
            ),
        ),
        authors="Douillard",
    ),
    Paper(
        "Streaming DiLoCo",
        "https://arxiv.org/abs/2501.18512",
        "second hand",
        "With one fitted constant, our model of the bandwidth gives the values of table 4; nothing is trained.",
        (
            Fitted(
                "Table 4: bandwidth for each method",
                "enough_bandwidth",
                sign="^Streaming",
                size="^Streaming",
                set_up=SENT,
            ),
        ),
        authors="Douillard",
    ),
    Paper(
        "Scaling Laws for DiLoCo",
        "https://arxiv.org/abs/2503.09799",
        "read",
        "With one fitted constant, our model of the bandwidth gives the values of table 6; nothing is trained.",
        (
            Fitted(
                "Table 6: bandwidth for each method", "enough_bandwidth", sign="^Scaling", size="^Scaling", set_up=SENT
            ),
        ),
        authors="Charles",
    ),
    Paper(
        "Delayed gradients in pipelines (marin, public experiments)",
        "https://github.com/marin-community/marin/issues/6431",
        "read",
        "On our much smaller model, weight prediction helps too, but most of the published values differ from ours.",
        (
            _pipeline_row("Muon with weight prediction", "^Muon, .*published"),
            _pipeline_row("Adam with weight prediction", "^AdamW, .*published"),
            _pipeline_row("Muon tolerates more delay than Adam", "^τ = .*published"),
        ),
    ),
    Paper(
        "NIID-Bench",
        "https://arxiv.org/abs/2102.02079",
        "second hand",
        "In the one setting that we ran, all four methods are within half a point of Flower's replication.",
        (
            Row(
                "Fashion-MNIST with Dirichlet 0.5",
                "niid_bench",
                "published",
                "one seed, and only μ = 0.01",
                "published",
            ),
            Row(
                "The other data sets and splits",
                set_up="they are size `paper` of `niid_bench`, which needs an accelerator",
            ),
        ),
        authors="Diao",
    ),
    Paper(
        "RelaySGD",
        "https://arxiv.org/abs/2110.04175",
        "second hand",
        "On a small MLP, its worst worker is far ahead of gossip's if the data differ much.",
        (
            Adapted("Unequal data hurt RelaySGD less than gossip", "relay_sgd", "RelaySGD is above", SMALL),
            Row("Table 2: VGG-11 on CIFAR-10", set_up="it is size `paper` of `relay_sgd`, which needs an accelerator"),
        ),
        authors="Vogels",
    ),
)

Answers = Mapping[str, Mapping[str, Any]]
"""{experiment: its answer, as `Answer.as_json` gives it}."""


def of_experiment(name: str) -> list[Paper]:
    """Return the papers of which an experiment tests something."""
    return [paper for paper in PAPERS if name in paper.experiments]


def find(text: str) -> list[Paper]:
    """Return the paper with this title or arXiv number; if there is none, all whose titles or authors contain the text.

    Case, blanks and punctuation do not count.
    """
    if number := re.search(r"(?<![\d.])\d{4}\.\d{4,5}(?!\d)", text):
        return [paper for paper in PAPERS if paper.link.endswith(f"/{number[0]}")]
    query, *titles = (re.sub(r"[\W_]", "", title).lower() for title in (text, *(paper.title for paper in PAPERS)))
    if query in titles:
        return [PAPERS[titles.index(query)]]
    if by_author := [paper for paper in PAPERS if query in paper.authors.lower().split()]:
        return by_author
    return [paper for paper, title in zip(PAPERS, titles, strict=True) if len(query) > 2 and query in title]


def pages(answers: Answers) -> dict[str, str]:
    """Return {file: text}: the main papers, the other papers, and an index of all experiments."""
    failed: dict[str, list[Sequence[str]]] = {judging.PAPER: [], judging.OURS: []}
    for name, answer in answers.items():
        for claim in answer["claims"]:
            if not claim["holds"]:
                cells = _link(name), sentence(name, claim), escape_markdown(claim["claim"]), expected(claim)
                failed[claim["source"]].append((*cells, measured(claim)))
    headings = "experiment", "claim", "quantity", "expected", "measured"

    main = [
        "# The papers, figure by figure",
        "A figure is *compared* with published values, tested in our *own set-up*, or *not run*. Only the first kind "
        "can be **reproduced**: its published values must be in our 95 % confidence interval or within the spread of "
        "single runs, up to the error of reading them off the figure. If we chose a constant to match them, the figure "
        "is only *fitted*. Our own set-ups [neither confirm nor refute a paper](verdicts.md#whose-claim-it-is).",
        MARKS,
        "DiLoCo, EF21, ProxSkip and others have [a page of their own](other_papers.md), and theorems are among the "
        "[statements of the theory](statements.md). `elastic-jax reproduce TITLE` lists a paper's experiments.",
        *(_section(paper, answers) for paper in PAPERS[:NUM_MAIN]),
        "## Claims of papers that fail",
        "These fail under the paper's own protocol, scaled down where its row says so, and by a value that it gives.",
        _table(headings, failed[judging.PAPER]),
        f"Another {len(failed[judging.OURS])} claims fail whose set-up or limit is ours. "
        "[The index of experiments](experiments/README.md) counts them, and each experiment's page shows its own.",
    ]
    others = [
        "# Other papers",
        "[The main papers](papers.md) explains each status, and lists the claims that fail.",
        MARKS,
        *(_section(paper, answers) for paper in PAPERS[NUM_MAIN:]),
    ]
    texts = {"papers.md": main, "other_papers.md": others, "experiments/README.md": _index(answers)}
    return {file: "\n\n".join(parts) + "\n" for file, parts in texts.items()}


def _index(answers: Answers) -> list[str]:
    """Return the paragraphs of a page with each experiment's question, and how many of its claims fail."""
    lines = [
        (
            f"[{experiments.experiment(name).QUESTION}]({name}.md)",
            f"{sum(not claim['holds'] for claim in answer['claims'])} of {len(answer['claims'])}",
        )
        for name, answer in answers.items()
    ]
    return ["# All experiments", _table(("question", "claims that fail"), lines)]


def _section(paper: Paper, answers: Answers) -> str:
    heading = f"{'###' if paper.is_later_version else '##'} [{paper.title}]({paper.link}) ({paper.mark})"
    lines = [line(row, answers) for row in paper.rows]
    table = _table(("figure or statement", "status", "outcome", "set-up", "experiment"), lines)
    return f"{heading}\n\n{paper.found}\n\n{table}"


def line(row: Row, answers: Answers) -> tuple[str, ...]:
    """Make a line of the table: name, status, outcome, set-up and experiment."""
    if row.experiment not in answers:
        return row.name, "not run", "–", row.set_up, f"`{row.experiment}`" if row.experiment else "–"
    claims = answers[row.experiment]["claims"]
    verdicts = [judging.verdict(claim) for claim in matching(claims, row.sign)]
    agreements = [judging.verdict({**claim, "holds": is_of_our_size(claim)}) for claim in matching(claims, row.size)]
    outcome = _count_verdicts(verdicts, "claims hold")
    if agreements:
        outcome += f"; {_count_verdicts(agreements, 'published values agree')}"
    if not isinstance(row, Adapted) and {*verdicts, *agreements} == {judging.HOLDS}:
        outcome = "fitted" if isinstance(row, Fitted) else "**reproduced**"
    return row.name, IN_TABLES[row.status], row.finding or outcome, row.set_up, _link(row.experiment)


def attribute(experiment: str, claim: judging.Claim) -> judging.Claim:
    """Return the claim, as ours if its set-up or its limit is not the paper's, whatever its result."""
    rows = (row for paper in PAPERS for row in paper.rows if isinstance(row, Adapted) and row.experiment == experiment)
    is_ours = any(re.search(row.sign, claim.claim) for row in rows)
    return replace(claim, source=judging.OURS) if is_ours else claim


def source(experiment: str, claim: Mapping[str, Any]) -> str:
    """Return "ours" for a claim of this project, else "paper" with the paper's mark, as in "paper (read)"."""
    if claim.get("source") != judging.PAPER:
        return judging.OURS
    marks = (
        f" ({paper.mark})"
        for paper in PAPERS
        for row in paper.rows
        if row.experiment == experiment and (matching([claim], row.sign) or matching([claim], row.size))
    )
    return judging.PAPER + next(marks, "")


def matching(claims: Sequence[Mapping[str, Any]], pattern: str) -> list[Mapping[str, Any]]:
    """Return the claims whose text matches the pattern; none for an empty one."""
    return [claim for claim in claims if pattern and re.search(pattern, claim["claim"])]


def is_of_our_size(claim: Mapping[str, Any]) -> bool:
    """Return whether the value published with a claim is in our band, or without one whether the claim holds."""
    published = re.search(r"\(published: ([\d.]+)\)", claim["claim"])
    return bool(claim["low"] <= float(published[1]) <= claim["high"] if published else claim["holds"])


def _count_verdicts(verdicts: Sequence[str], counted: str) -> str:
    undecided = verdicts.count(judging.UNDECIDED)
    summary = f"{verdicts.count(judging.HOLDS)} of {len(verdicts)} {counted}"
    return f"{summary}, {undecided} undecided" if undecided else summary


def _link(name: str) -> str:
    return f"[`{name}`](experiments/{name}.md)"


def sentence(experiment: str, claim: Mapping[str, Any]) -> str:
    """Return what a stored claim says, in plain words; an empty string if claims.toml does not have its id."""
    return str(SENTENCES.get(experiment, {}).get(claim.get("id"), ""))


def expected(claim: Mapping[str, Any]) -> str:
    """Return what a stored claim expects, in words."""
    text = escape_markdown(claim["expected"])
    for sign, words in IN_WORDS.items():
        text = text.replace(sign, words)
    return text


def measured(claim: Mapping[str, Any]) -> str:
    """Return the estimate of a stored claim, with its confidence interval."""
    if claim["expected"] == judging.NOT_REACHED:
        return "–"
    middle, low, high = (math.nan if claim[end] is None else float(claim[end]) for end in ("measured", "low", "high"))
    return f"{middle:.4g}" if low == high else f"{middle:.4g} [{low:.4g}, {high:.4g}]"


def escape_markdown(text: str) -> str:
    """Escape asterisks and bars, except in lines of code."""
    return "\n".join(
        line if line.startswith("    ") else line.replace("*", r"\*").replace("|", r"\|") for line in text.splitlines()
    )


def folded(summary: str, text: str) -> str:
    """Return Markdown that shows only a summary until the reader opens it."""
    return f"<details>\n<summary>{summary}</summary>\n\n{text}\n\n</details>"


def _table(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    return tables.as_markdown(headings, lines, numbers=False).strip()
