"""A decoder-only transformer that predicts the next token of a text.

    logits_t = model(token_1 ... token_t),    target_t = token_{t+1}

An example is a window of the text. All windows have the same length, and the target is
the same window shifted by one token. The vocabulary has V tokens. With c the mean
number of tokens per target, the loss of a batch of b windows is

    loss = (1/(b c)) Σ over the b targets' tokens of  -log softmax(logits)_token

The perplexity is therefore exp(loss). Padding does not contribute to the loss.

Source: Radford et al., Language Models are Unsupervised Multitask Learners, 2019
(recalled), for the architecture; Su et al., RoFormer, 2021,
arXiv 2104.09864 (recalled), for rotary positions; Zhang, Sennrich, Root Mean Square
Layer Normalization, NeurIPS 2019, arXiv 1910.07467 (recalled).
Departures: no biases and no dropout; the embedding is also the last layer.
"""

from __future__ import annotations

import dataclasses
import os
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, base, data, devices
from elastic_jax._core import arguments, descriptions, layouts
from elastic_jax.base import Params, PyTree
from elastic_jax.oracles.on_mesh import by_example
from elastic_jax.problems import _gradients, flax_modules, sequences, supervised, transformer

POSITIONS = ("rotary", "learnt")
NUM_SECTIONS = 100
"""Number of sections into which the text is cut.

The splits "by_label" and "dirichlet" use the section of a window as its label.
"""
SIZES: dict[str, dict[str, int]] = {
    "small": {"width": 96, "num_heads": 4, "num_layers": 3, "hidden_width": 384},
    "medium": {"width": 384, "num_heads": 6, "num_layers": 6, "hidden_width": 1536},
    "large": {"width": 1024, "num_heads": 16, "num_layers": 10, "hidden_width": 4096},
    "1b": {"width": 2048, "num_heads": 16, "num_layers": 20, "hidden_width": 8192},
    "10b": {"width": 4096, "num_heads": 32, "num_layers": 50, "hidden_width": 16384},
}
"""Arguments of `build` for models of five sizes.

"small", "medium" and "large" have about 0.7, 14 and 150 million parameters, with
vocabularies of 4,000, 8,000 and 24,000 tokens. "1b" and "10b" have 1.07 and 10.2
billion parameters, with a vocabulary of 32,000 tokens.
"""


class LanguageModel(nn.Module):
    """A decoder that maps tokens int[b, t] to logits [b, t, V] of the next token.

    The logits at a position depend only on the tokens up to that position.
    """

    num_tokens: int
    """The size V of the vocabulary."""
    width: int = 32
    num_heads: int = 2
    num_layers: int = 1
    hidden_width: int = 128
    """Units between the two dense layers of a feed-forward sublayer."""
    positions: str = "rotary"
    max_length: int = 0
    """Number of tokens per row, which learnt positions need to know."""
    is_bfloat16: bool = False
    """If True, layers compute in bfloat16.

    Parameters, norms and logits keep the dtype of the parameters.
    """
    is_rematerialized: bool = dataclasses.field(default=False, kw_only=True)
    """If True, the backward pass computes each layer again from its input."""
    is_scanned: bool = dataclasses.field(default=False, kw_only=True)
    """If True, the layers run as one loop.

    The loop reads the parameters "layers", whose leaves are [num_layers, ...].
    """

    @nn.compact
    def __call__(self, tokens: Array) -> Array:
        """Return the logits [b, t, V] of the next token at each position."""
        embedding = nn.Embed(
            self.num_tokens, self.width, embedding_init=nn.initializers.normal(self.width**-0.5), name="embedding"
        )
        hidden = by_example(embedding(tokens))
        if self.positions == "learnt":
            position_table = self.param(
                "positions", nn.initializers.normal(0.02), (self.max_length, self.width), jnp.float32
            )
            hidden = hidden + position_table[None, : tokens.shape[1]]

        dtype = jnp.bfloat16 if self.is_bfloat16 else None
        sizes = (self.num_heads, self.hidden_width, self.positions == "rotary", dtype)
        # in a loop, XLA cannot merge the second computation with the first, so nothing has to prevent that
        layer_class: Any = nn.remat(Layer, prevent_cse=not self.is_scanned) if self.is_rematerialized else Layer
        if self.is_scanned:
            layer_class = nn.scan(
                layer_class, variable_axes={"params": 0}, split_rngs={"params": True}, length=self.num_layers
            )
            hidden, _ = layer_class(*sizes, name="layers")(hidden)
        else:
            for index in range(self.num_layers):
                layer = layer_class(*sizes, suffix=f"_{index}")
                nn.share_scope(self, layer)
                hidden, _ = layer(hidden)
        return by_example(embedding.attend(by_example(nn.RMSNorm(name="last_norm")(hidden))))


class Layer(nn.Module):
    """Attention and then a feed-forward sublayer, each added to its input."""

    num_heads: int
    hidden_width: int
    is_rotary: bool
    dtype: Any = None
    suffix: str = ""
    """Suffix of the parameter names."""

    @nn.compact
    def __call__(self, hidden: Array) -> tuple[Array, None]:
        """[b, t, width] -> ([b, t, width], None), as the body of a scan."""
        attention = Attention(self.num_heads, self.is_rotary, self.dtype, name=f"attention{self.suffix}")
        normed = by_example(nn.RMSNorm(name=f"attention_norm{self.suffix}")(hidden))
        hidden = by_example(hidden + attention(normed).astype(hidden.dtype))

        dense = partial(nn.Dense, use_bias=False, dtype=self.dtype)
        normed = by_example(nn.RMSNorm(name=f"dense_norm{self.suffix}")(hidden))
        inner = by_example(dense(self.hidden_width, name=f"dense_in{self.suffix}")(normed))
        # as a matrix, for the speed of its gradient on a CPU, like the softmax of `transformer.of_tokens`
        inner = nn.gelu(jax.lax.collapse(inner, 0, 2)).reshape(inner.shape)
        outer = dense(hidden.shape[-1], name=f"dense_out{self.suffix}")(inner)
        return by_example(hidden + outer.astype(hidden.dtype)), None


class Attention(nn.Module):
    """Causal attention: each token [b, t, width] attends to itself and to earlier ones."""

    num_heads: int
    is_rotary: bool
    dtype: Any = None

    @nn.compact
    def __call__(self, hidden: Array) -> Array:
        """[b, t, width] -> [b, t, width]."""
        width = hidden.shape[-1]
        shape = (3, self.num_heads, width // self.num_heads)
        parts = by_example(nn.DenseGeneral(shape, use_bias=False, dtype=self.dtype, name="in")(hidden))
        queries, keys, values = (parts[:, :, part] for part in range(3))
        if self.is_rotary:
            queries = rotated(queries)
            keys = rotated(keys)
        attended = _engine.attention.causal(queries, keys, values)
        return nn.DenseGeneral(width, axis=(-2, -1), use_bias=False, dtype=self.dtype, name="out")(attended)


def rotated(rows: Array) -> Array:
    """Apply rotary positions to `rows` [b, t, heads, d].

    Feature pair i of token t is rotated by the angle t · 10000^(-2i/d). The two
    features of a pair are d/2 apart. The product of two tokens then depends on their
    positions only through their distance.
    """
    half = rows.shape[-1] // 2
    angles = np.arange(rows.shape[1])[:, None] * 10000.0 ** (-np.arange(half) / half)[None]
    cosines, sines = (jnp.asarray(function(angles), rows.dtype)[None, :, None] for function in (np.cos, np.sin))
    first = rows[..., :half]
    second = rows[..., half:]
    return jnp.concatenate([first * cosines - second * sines, first * sines + second * cosines], axis=-1)


def measure(params: Params, batch: PyTree, *, module: LanguageModel, tokens_per_target: float) -> dict[str, Array]:
    """Return the loss and accuracy of each row of a batch (inputs, targets).

    Both are sums over the row's tokens, divided by c = `tokens_per_target`.
    """
    inputs, targets = batch
    logits = flax_modules.apply(module, {"params": params}, inputs)
    return transformer.of_tokens(logits, targets, label_smoothing=0.0, tokens_per_target=tokens_per_target)


def loss(params: Params, batch: PyTree, **bound: Any) -> Array:
    """Return the mean loss of a mini-batch, float[]."""
    return jnp.mean(measure(params, batch, **bound)["loss"])


def load(
    name: str | None, root: str | os.PathLike[str] | None = None, *, num_subwords: int = 4000, length: int = 64
) -> data.Dataset:
    """Load the data set that `--data` names.

    On the command line, `--problem-set` gives `num_subwords` and `length`.

    Args:
        name: "gcide" or your own text file, see `data.load_text`. None gives a
            synthetic `sequences.chain` that uses 5 of the tokens.
        root: the folder with the data sets.
        num_subwords: the size V of the vocabulary, in [8, 65536].
        length: the number of tokens per window, >= 1.
    """
    if name is not None:
        return data.load_text(name, root, num_subwords=num_subwords, length=length).dataset
    num_subwords = arguments.integer("num_subwords", num_subwords, low=8, high=1 << 16)
    return sequences.chain(num_words=5, length=length)._replace(num_classes=num_subwords)


def _evaluation_block_size(batch_size: int | None, num_microbatches: int, mesh: Mesh | None, *, is_large: bool) -> int:
    """Return the number of rows that are evaluated at once.

    If memory is short, a device gets no more rows than in training. The logits of 256
    rows of 1,024 tokens take 34 GB with a vocabulary of 32,000.
    """
    num_microbatches = arguments.positive_integer("num_microbatches", num_microbatches)
    devices_per_worker = layouts.devices_per_worker(None if mesh is None else devices.check_mesh("mesh", mesh))
    if not is_large and num_microbatches == devices_per_worker == 1:
        return supervised.BLOCK_SIZE
    size = 1 if batch_size is None else arguments.positive_integer("batch_size", batch_size)
    num_devices = 1 if mesh is None or devices_per_worker == 1 else mesh.size
    return num_devices * max(1, size // (num_microbatches * devices_per_worker))


@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: data.Dataset | None = None,
    batch_size: int | None = 32,
    split: str = "iid",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
    width: int = 32,
    num_heads: int = 2,
    num_layers: int = 1,
    hidden_width: int = 128,
    positions: str = "rotary",
    is_bfloat16: bool = False,
    is_rematerialized: bool = False,
    is_scanned: bool = False,
) -> base.Problem:
    """Build a language modelling problem.

    The problem's `evaluate` returns values per token of the test set, so exp(loss) is
    the test perplexity. With micro-batches, rematerialised or scanned layers, or
    devices that share a worker, `evaluate` gives a device no more rows at a time than a
    training step does.

    The model is not allocated until `init` is called.
    `jax.eval_shape(problem.init, key)` gives the shapes of a model of any size.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: windows of a text, such as `data.load_text(...).dataset`. The inputs
            are integer rows [m, t], the targets are the same rows shifted by one token,
            and `num_classes` is the size V of the vocabulary. Defaults to
            `sequences.chain()`.
        batch_size: the number of windows in one worker's mini-batch, >= 1. None means
            that batches come from the host, see `supervised.build`.
        split: "iid", "in_order", "by_label" or "dirichlet", see `data.shard`. The last
            two split by position in the text: each hundredth of the text counts as a
            label.
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        width: the number of features per token. Must be a multiple of `num_heads`, or
            of twice `num_heads` for rotary positions.
        num_heads: the number of heads in each attention layer, >= 1.
        num_layers: the number of layers, >= 1.
        hidden_width: the number of units in the feed-forward sublayers, >= 1. `SIZES`
            has usual values of this argument and the three before it.
        positions: the position encoding, "rotary" or "learnt".
        is_bfloat16: whether layers compute in bfloat16. Parameters keep their dtype.
        is_rematerialized: whether the backward pass recomputes each layer
            (`jax.checkpoint`), so that only the inputs of the layers are stored.
            Parameters and gradients stay the same, at the cost of a third more
            operations.
        is_scanned: whether the layers run as one loop (`lax.scan`), so that compile
            time does not depend on `num_layers`. The model computes the same function,
            but a given key draws different initial values. The parameters "dense_in_0",
            "dense_in_1", ... become one leaf [num_layers, ...] of
            `params["layers"]["dense_in"]`. Anything that acts per leaf then acts on all
            layers at once. A per-leaf compressor has one scale or one top k for all
            layers, and an optimiser or compressor for matrices sees one more axis.
            Layers that are sent separately and the stages of a pipeline consist of
            whole leaves, so they cannot divide a scanned model by depth. Leave
            `is_scanned` False for these methods. Streamed fragments are also whole
            leaves, unless `fragments` gives a number for each row of a leaf.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import stacked
        >>> from elastic_jax.problems import language_model
        >>> problem = language_model.build(num_workers=4)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        12896
    """
    dataset = sequences.chain() if dataset is None else sequences.check(dataset)
    shapes = dataset.train_inputs.shape, dataset.train_targets.shape
    if shapes[0] != shapes[1]:
        raise ValueError(f"dataset has inputs {shapes[0]} and targets {shapes[1]}; they must be windows of one length")
    num_heads = arguments.positive_integer("num_heads", num_heads)
    width = arguments.positive_integer("width", width)
    arguments.one_of("positions", positions, POSITIONS)
    unit = num_heads * (2 if positions == "rotary" else 1)
    if width % unit:
        raise ValueError(f"width = {width} is out of range; it must be a multiple of {unit}, for {num_heads} heads")

    length = dataset.train_inputs.shape[1]
    module = LanguageModel(
        num_tokens=dataset.num_classes,
        width=width,
        num_heads=num_heads,
        num_layers=arguments.positive_integer("num_layers", num_layers),
        hidden_width=arguments.positive_integer("hidden_width", hidden_width),
        positions=positions,
        max_length=length if positions == "learnt" else 0,
        is_bfloat16=arguments.flag("is_bfloat16", is_bfloat16),
        is_rematerialized=arguments.flag("is_rematerialized", is_rematerialized),
        is_scanned=arguments.flag("is_scanned", is_scanned),
    )

    train_tokens, test_tokens = (
        float(sequences.lengths(targets).mean()) for targets in (dataset.train_targets, dataset.test_targets)
    )
    num_rows = len(dataset.train_inputs)
    bound: dict[str, Any] = {"module": module, "tokens_per_target": train_tokens}
    return supervised.build(
        init=partial(flax_modules.init, module=module, inputs=(jax.ShapeDtypeStruct((1, length), jnp.int32),)),
        loss=partial(loss, **bound),
        measure=partial(measure, **bound),
        test_measure=partial(measure, module=module, tokens_per_target=test_tokens),
        labels=np.arange(num_rows) * min(NUM_SECTIONS, num_rows) // num_rows,
        block_size=_evaluation_block_size(batch_size, num_microbatches, mesh, is_large=is_rematerialized or is_scanned),
        **_gradients.shared(locals()),
    )
