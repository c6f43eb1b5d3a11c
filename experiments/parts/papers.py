"""Compare the figures and tables of the papers with the results of this project: docs/papers.md.

Verdicts come from the answers in docs/experiments. A figure agrees qualitatively (`sign`) if its claims hold here, and
quantitatively (`size`) if its published values could be results of ours.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import experiments
from elastic_jax._reports import terms
from experiments.parts import judging, tables

SAME = "the same"
DIFFERS = "differs in our set-up"


class Row(NamedTuple):
    """A figure, a table or a statement of a paper."""

    name: str
    experiment: str = ""
    """A name of `experiments`; empty if the row is not reproduced."""
    sign: str = ""
    """Regular expression for the claims of the row, in that experiment."""
    set_up: str = SAME
    """Differences from the paper; without an experiment, why the row is not reproduced."""
    size: str = "the paper's values are not available"
    """The same as `sign` for the claims that compare values; if there are none, the reason."""
    is_ours: bool = False
    """True if the claims are our own expectations, because the paper's are not known."""


class Adapted(Row):
    """A row whose protocol or limits are ours. If a claim of it fails, that is our result, and refutes no paper."""

    __slots__ = ()


class Paper(NamedTuple):
    """The rows of one paper."""

    title: str
    link: str
    mark: str
    """The mark of the paper, as in docs/sources.md."""
    rows: tuple[Row, ...]
    main: str = ""
    """The experiment with its main result; default that of the first row."""
    authors: str = ""
    """Surnames by which `find` knows the paper, separated by blanks."""

    @property
    def caveat(self) -> str:
        """Return a sentence that says that the paper was not read; "" if it was."""
        known = {"recalled": "recalled from memory", "second hand": "known at second hand"}.get(self.mark)
        return f"The text of {self.title} was not read: what is attributed to it is {known}." if known else ""

    @property
    def experiments(self) -> dict[str, list[str]]:
        """Return {experiment: the figures and statements that it reproduces}, the main one first."""
        names = filter(None, (self.main, *(row.experiment for row in self.rows)))
        return {name: [row.name for row in self.rows if row.experiment == name] for name in names}


OWN = "our own"
SMALL = "much smaller models, trained for a short time"
TO_THE_END = "a much smaller model and data set, trained to the end"


def _diloco_row(name: str, compared: str) -> Row:
    """Make the row of a DiLoCo figure or table whose claims compare both sign and value."""
    return Adapted(name, "low_communication_training", compared, SMALL, compared)


def _diloco_protocol_row(name: str, changed: str, *others: str) -> Row:
    """Make the row of a DiLoCo figure or table that is run under the paper's protocol."""
    set_up = "; ".join(["the paper's protocol, with a 25th of its steps and a much smaller model and batch", *others])
    return Row(name, "incomplete_outer_gradients", changed, set_up, f"({changed}).*published")


def _pipeline_row(name: str, compared: str) -> Row:
    """Make the row of a comparison whose claims compare both sign and value."""
    return Adapted(name, "pipeline_delay", compared, f"{SMALL}, with AdamW instead of AdamH", compared)


IN_TABLE = "^(?!drops,? sent again|messages late and lost|error feedback, (late|shared)).*"
"""The beginning of claims about a row of Table 1 of Elastic Consistency; the other constants are ours."""
LARGE = r"^figure .*published"
"""The claims that only the size paper of an experiment on Cooperative SGD has."""
NOT_RUN = "not run: size `paper` judges it, with VGG-16 for 200 epochs"
SENT = "12.8 bits for each parameter instead of 16"


PAPERS = (
    Paper(
        "Slow and Stale Gradients Can Win the Race",
        "https://arxiv.org/abs/1803.01113",
        "read",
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
                "the same, with constants that we chose",
                "the paper does not give its constants",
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
        "Elastic Consistency",
        "https://arxiv.org/abs/2001.05918",
        "recalled",
        (
            Row("Constants B of its relaxations", "how_b_scales", f"{IN_TABLE}measured / declared", OWN),
            Row("Constants B during training", "elastic_constants_in_training", f"{IN_TABLE}B_t / declared", OWN),
            Row("Faster convergence with more workers", "speed_up_in_n", "theorem's bound", OWN),
            Adapted(
                "Error feedback need not help asynchronous SGD (version 1)",
                "error_feedback_in_shared_memory",
                "smallest advantage",
                SMALL,
            ),
            Adapted(
                "The elastic scheduler saves time at the same accuracy",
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
        (
            Row(
                "Theorem 1, figures 3b and 4: error floors",
                "error_floors",
                "theorem's network error|over that of",
                f"{OWN}; the paper's at size `paper`",
                LARGE,
            ),
            Adapted(
                "Figures 5 and 6: error over run time",
                "error_runtime_trade_off",
                "last quarter of all steps|over that of",
                f"{SMALL}; the paper's at size `paper`",
                LARGE,
            ),
            Row(
                "Figure 5: run times, 1.84 + 14.73/τ minutes",
                "run_time_by_period",
                "simulated minutes",
                "simulated seconds, fitted to two of its six runs",
                "simulated minutes",
            ),
            Adapted(
                "Equation 30: when gossip is ahead of longer periods",
                "local_against_gossip",
                "gossip predicted to win",
                OWN,
                "the paper compares two bounds, not runs",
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
        (
            Row("Workers stay together", "swarm_spread", "Γ / bound", OWN),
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
                "epochs of the swarm ×",
                SMALL,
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
                "A transformer translates as well as with large batches",
                "translation",
                "gradients × .* minus that of large-batch",
                SMALL,
            ),
        ),
        main="swarm_against_others",
        authors="Nadiradze Alistarh",
    ),
    Paper(
        "AdaSync",
        "https://arxiv.org/abs/2003.10579",
        "second hand",
        (
            Adapted(
                "The best trade-off between error and run time",
                "adasync_against_fixed",
                "mean over times; the best of",
                "a small CNN, for three epochs of Fashion-MNIST, and a first K of at least 2",
            ),
        ),
        authors="Dutta Wang Joshi",
    ),
    Paper(
        "First Analysis of Local GD on Heterogeneous Data",
        "https://arxiv.org/abs/1909.04715",
        "read",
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
        (
            Adapted(
                "Figure 1: shuffled assignment ends below random, and random below pure",
                "who_computes_next",
                "^b = 1, in steps: .*(random|shuffled),",
                "other data sets, compute times and start",
                "the data sets differ",
            ),
        ),
        authors="Islamov",
    ),
    Paper(
        "ProxSkip",
        "https://arxiv.org/abs/2202.09357",
        "read",
        (
            Row(
                "Figure 1c: Scaffnew on w8a, by rounds",
                "proxskip_rounds",
                "^f − f",
                "the same, with their coins (inferred); of the other methods only gradient descent",
                "their coins",
            ),
            Adapted(
                "Figure 1c with other coins",
                "proxskip_rounds",
                "our coins",
                "other random rounds of averaging",
                "our coins",
            ),
        ),
        authors="Mishchenko",
    ),
    Paper(
        "EF21",
        "https://arxiv.org/abs/2106.05203",
        "second hand",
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
            _diloco_protocol_row("Figure 6: Nesterov momentum against averaging", "averaging")._replace(
                size="the paper's values are not available"
            ),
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
        (
            Row(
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
        (Row("Table 6: bandwidth for each method", "enough_bandwidth", sign="^Scaling", size="^Scaling", set_up=SENT),),
        authors="Charles",
    ),
    Paper(
        "Delayed gradients in pipelines (marin, public experiments)",
        "https://github.com/marin-community/marin/issues/6431",
        "read",
        (
            _pipeline_row("Muon with weight prediction", "^Muon, .*published"),
            _pipeline_row("Adam with weight prediction", "^AdamW, .*published"),
            _pipeline_row("Muon tolerates more delay than Adam", "^τ = .*published"),
        ),
    ),
)

Answers = Mapping[str, Mapping[str, Any]]
"""{experiment: its answer, as `Answer.as_json` gives it}."""


def of_experiment(name: str) -> list[Paper]:
    """Return the papers of which an experiment reproduces something."""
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


def page(answers: Answers) -> str:
    """Write the page: all papers, figure by figure, and the claims of papers that fail here."""
    parts = [
        "# The papers, figure by figure",
        "A figure agrees qualitatively if each of its claims holds here by its 95 % confidence interval. It agrees "
        "quantitatively if its published values are in our interval or within the spread of single runs, up to the "
        "error of reading them off the figure.",
        "A claim can also be [undecided](verdicts.md#experiments). "
        "`elastic-jax reproduce TITLE` lists a paper's experiments.",
        "The theorems and lemmas of these papers are among the [statements of the theory](statements.md). The mark "
        "after each title says [how the paper is known](sources.md).",
    ]
    for paper in PAPERS:
        lines = [line(row, answers) for row in paper.rows]
        headings = ("figure or statement", "experiment", "set-up", "agrees qualitatively", "agrees quantitatively")
        parts.append(f"## [{paper.title}]({paper.link}) ({paper.mark})\n\n{_table(headings, lines)}")

    failing = []
    differing = []
    for name, answer in answers.items():
        for claim in answer["claims"]:
            cells = _link(name), _escape_markdown(claim["claim"]), _escape_markdown(claim["expected"]), measured(claim)
            if difference := find_difference(name, claim):
                differing.append((*cells, difference))
            elif claim.get("source") == judging.PAPER and not claim["holds"]:
                failing.append(cells)
    columns = "experiment", "claim", "expected", "measured"
    parts += [
        "## Claims of papers that fail",
        "These fail under the paper's own protocol, scaled down where its row says so, and by a value that it gives.",
        _table(columns, failing),
        "## Results that differ in our set-up",
        "Here the protocol or the limit is ours, so the result does not count against the paper.",
        _table((*columns, "difference"), differing),
    ]

    scripts = {name: experiments.experiment(name) for name in answers}
    questions = [(f"[{script.QUESTION}](experiments/{name}.md)", script.ANSWER) for name, script in scripts.items()]
    parts.append(f"## All experiments\n\n{_table(('question', 'answer'), questions)}")
    return terms.display_text("\n\n".join(parts)) + "\n"


def line(row: Row, answers: Answers) -> tuple[str, ...]:
    """Make a line of the table."""
    if not row.experiment:
        return row.name, "–", "–", "–", f"not reproduced: {row.set_up}"
    claims = answers[row.experiment]["claims"]
    sign_claims = matching(claims, row.sign)
    size_claims = matching(claims, row.size)
    reason = NOT_RUN if row.size == LARGE else f"unknown: {row.size}"
    size = _summarize_agreement(size_claims, is_of_our_size) if size_claims else reason
    sign = _summarize_agreement(sign_claims, lambda claim: claim["holds"])
    if any(find_difference(row.experiment, claim) for claim in sign_claims):
        sign += f"; {DIFFERS}"
    if row.is_ours:
        sign = f"the paper's claims are not known; of ours: {sign}"
    return row.name, _link(row.experiment), row.set_up, sign, size


def find_difference(experiment: str, claim: Mapping[str, Any]) -> str:
    """Return how our set-up differs from the paper's, for a failed claim of an `Adapted` row; "" for any other."""
    if claim["holds"] or matching([claim], LARGE):
        return ""
    rows = (row for paper in PAPERS for row in paper.rows if isinstance(row, Adapted) and row.experiment == experiment)
    return next((row.set_up for row in rows if matching([claim], row.sign)), "")


def attribute(experiment: str, claim: judging.Claim) -> judging.Claim:
    """Return the claim, as ours if it fails in a set-up that is not the paper's."""
    return replace(claim, source=judging.OURS) if find_difference(experiment, vars(claim)) else claim


def source(experiment: str, claim: Mapping[str, Any]) -> str:
    """Return "ours" for a claim of this project, else "paper" with the paper's mark, as in "paper (read)"."""
    if claim.get("source") != judging.PAPER:
        return judging.OURS
    marks = (
        f" ({paper.mark})"
        for paper in PAPERS
        for row in paper.rows
        if row.experiment == experiment and matching([claim], f"{row.sign}|{row.size}")
    )
    return judging.PAPER + next(marks, "")


def matching(claims: Sequence[Mapping[str, Any]], pattern: str) -> list[Mapping[str, Any]]:
    """Return the claims whose text matches the pattern."""
    return [claim for claim in claims if re.search(pattern, claim["claim"])]


def is_of_our_size(claim: Mapping[str, Any]) -> bool:
    """Return whether the value published with a claim is in our band, or without one whether the claim holds."""
    published = re.search(r"\(published: ([\d.]+)\)", claim["claim"])
    return bool(claim["low"] <= float(published[1]) <= claim["high"] if published else claim["holds"])


def _summarize_agreement(claims: Sequence[Mapping[str, Any]], agrees: Callable[[Mapping[str, Any]], bool]) -> str:
    verdicts = [judging.verdict({**claim, "holds": agrees(claim)}) for claim in claims]
    if len(set(verdicts)) == 1:
        return {judging.HOLDS: "yes", judging.FAILS: "no"}.get(verdicts[0], verdicts[0])
    undecided = verdicts.count(judging.UNDECIDED)
    summary = f"{verdicts.count(judging.HOLDS)} of {len(verdicts)}"
    return f"{summary}, {undecided} undecided" if undecided else summary


def _link(name: str) -> str:
    return f"[`{name}`](experiments/{name}.md)"


def measured(claim: Mapping[str, Any]) -> str:
    """Return the estimate of a stored claim, with its confidence interval."""
    middle, low, high = (math.nan if claim[end] is None else float(claim[end]) for end in ("measured", "low", "high"))
    return f"{middle:.4g}" if low == high else f"{middle:.4g} [{low:.4g}, {high:.4g}]"


def _escape_markdown(text: str) -> str:
    return text.replace("*", r"\*").replace("|", r"\|")


def _table(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    return tables.as_markdown(headings, lines, numbers=False).strip()
