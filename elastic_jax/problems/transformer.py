"""An encoder-decoder transformer that maps source sequences to target sequences.

    memory = encode(source),    logits_t = decode(memory, START target_1 ... target_{t-1})

The decoder is trained on the true previous tokens (teacher forcing). Sequences are
int32 rows of equal length. A row holds tokens, then `END` (in targets only), then
`PADDING`. Padding is masked in attention and in the loss.

With a vocabulary of V tokens and label smoothing ε, the loss of a batch of b pairs is

    loss = (1/(b c)) Σ over the b targets' tokens of  -Σ_w q_w log softmax(logits)_w,    q = (1 - ε) 1_token + ε/V

where c is the mean number of tokens per target in the training set. For shards of equal
size, f is thus the loss per token of the whole training set, and the gradient of a
mini-batch is unbiased. Dividing by the number of tokens in the mini-batch would bias
the gradient.

Source: Vaswani et al., Attention Is All You Need, NeurIPS 2017,
arXiv 1706.03762 (recalled), Figure 1; positions of section 3.5, tied embeddings of
section 3.4, label smoothing of section 5.4.

Departures: the model normalises before each sublayer instead of after it, and once more
at the end of each stack (Xiong et al., ICML 2020, arXiv 2002.04745 (recalled), Figure
1b). It does not use dropout. The loss is divided by the constant c above. The default
sizes are small.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from jax import Array, lax

from elastic_jax import _engine, base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.base import Params, PyTree
from elastic_jax.problems import _gradients, flax_modules, sequences, supervised
from elastic_jax.problems.sequences import END, PADDING, START


class Transformer(nn.Module):
    """Map (sources int[b, s], targets int[b, t]) to logits [b, t, num_tokens].

    The logits of a token depend on the whole source and on earlier target tokens only.
    """

    num_tokens: int
    """The size V of the vocabulary: the words, plus `PADDING`, `START` and `END`."""
    width: int = 32
    num_heads: int = 2
    num_layers: int = 1
    """Number of layers in the encoder, and also in the decoder."""
    hidden_width: int = 64
    """Units between the two dense layers of a feed-forward sublayer."""
    is_tied: bool = True
    """If True, the embedding of tokens is also the last layer."""

    def setup(self) -> None:
        """Name the layers."""
        self.embedding = nn.Embed(self.num_tokens, self.width, embedding_init=nn.initializers.normal(self.width**-0.5))
        self.encoder = [Layer(self.num_heads, self.hidden_width) for _ in range(self.num_layers)]
        self.decoder = [Layer(self.num_heads, self.hidden_width) for _ in range(self.num_layers)]
        self.encoder_norm = nn.LayerNorm()
        self.decoder_norm = nn.LayerNorm()
        if not self.is_tied:
            self.last = nn.Dense(self.num_tokens, use_bias=False)

    def __call__(self, sources: Array, targets: Array) -> Array:
        """Return the logits of each target token, given the source and earlier tokens."""
        decoder_inputs = jnp.pad(targets[:, :-1], [(0, 0), (1, 0)], constant_values=START)
        return self.decode(self.encode(sources), sources, decoder_inputs)

    def encode(self, sources: Array) -> Array:
        """Map sources int[b, s] to the memory [b, s, width]."""
        mask = _padding_mask(sources, sources)
        hidden = self._embed(sources)
        for layer in self.encoder:
            hidden = layer(hidden, mask)
        return self.encoder_norm(hidden)

    def decode(self, memory: Array, sources: Array, before: Array) -> Array:
        """Return the logits [b, t, num_tokens] of the next token at each position.

        `before`, int[b, t], holds the decoder's input tokens.
        """
        mask = nn.make_causal_mask(before, dtype=bool)
        source_mask = _padding_mask(before, sources)
        hidden = self._embed(before)
        for layer in self.decoder:
            hidden = layer(hidden, mask, memory, source_mask)
        hidden = self.decoder_norm(hidden)
        return self.embedding.attend(hidden) if self.is_tied else self.last(hidden)

    def _embed(self, tokens: Array) -> Array:
        embedded = self.embedding(tokens)
        encodings = jnp.asarray(positions(tokens.shape[1], self.width), embedded.dtype)
        return self.width**0.5 * embedded + encodings[None]


def _padding_mask(queries: Array, sources: Array) -> Array:
    """Return the mask bool[b, 1, t, s] that hides padded sources from the queries.

    The queries are [b, t], and the sources are [b, s].
    """
    return nn.make_attention_mask(jnp.ones_like(queries, bool), sources != PADDING, jnp.logical_and, dtype=bool)


class Layer(nn.Module):
    """A transformer layer of the encoder or the decoder.

    It applies self-attention, attention to the memory if there is one, and a
    feed-forward network, each with a residual connection.
    """

    num_heads: int
    hidden_width: int

    @nn.compact
    def __call__(
        self, hidden: Array, mask: Array, memory: Array | None = None, memory_mask: Array | None = None
    ) -> Array:
        """[b, t, width] -> [b, t, width]."""
        normed = nn.LayerNorm()(hidden)
        hidden = hidden + nn.MultiHeadDotProductAttention(self.num_heads)(normed, normed, mask=mask)
        if memory is not None:
            normed = nn.LayerNorm()(hidden)
            hidden = hidden + nn.MultiHeadDotProductAttention(self.num_heads)(normed, memory, mask=memory_mask)
        inner = nn.relu(nn.Dense(self.hidden_width)(nn.LayerNorm()(hidden)))
        return hidden + nn.Dense(hidden.shape[-1])(inner)


def positions(length: int, width: int) -> np.ndarray:
    """Return the sinusoidal position encodings, float64[length, width].

    Even columns hold sin(t / 10000^(2i/width)), and odd columns hold the cosines.
    """
    angles = np.arange(length)[:, None] / 10000.0 ** (np.arange(0, width, 2) / width)[None]
    return np.stack([np.sin(angles), np.cos(angles)], axis=-1).reshape(length, -1)[:, :width]


def measure(
    params: Params,
    batch: PyTree,
    *,
    module: Transformer,
    label_smoothing: float,
    tokens_per_target: float,
    is_bfloat16: bool = False,
) -> dict[str, Array]:
    """Return the loss and accuracy of each pair in a batch (sources, targets).

    Both are sums over the target's tokens, divided by c = `tokens_per_target`.
    """
    sources, targets = batch
    logits = flax_modules.apply(module, {"params": params}, sources, targets, is_bfloat16=is_bfloat16)
    return of_tokens(logits, targets, label_smoothing=label_smoothing, tokens_per_target=tokens_per_target)


def of_tokens(logits: Array, targets: Array, *, label_smoothing: float, tokens_per_target: float) -> dict[str, Array]:
    """Return the loss and accuracy [b] for logits [b, t, V] and targets int[b, t].

    Both are sums over the target's tokens, divided by c = `tokens_per_target`.
    """
    if _engine.choices.current().picks_by_comparing:  # the gradient of a gather is written out, as large as the logits
        is_target = lax.broadcasted_iota(targets.dtype, logits.shape, 2) == targets[..., None]
        shares = jnp.where(is_target, 1 - label_smoothing, 0) + label_smoothing / logits.shape[-1]
        losses = jax.nn.logsumexp(logits, axis=-1) - jnp.sum(shares.astype(logits.dtype) * logits, axis=-1)
    else:
        # As a matrix: otherwise XLA on a CPU transposes the gradient entry by entry, which can take half of a step.
        log_probabilities = jax.nn.log_softmax(lax.collapse(logits, 0, 2)).reshape(logits.shape)
        target_log_probs = jnp.take_along_axis(log_probabilities, targets[..., None], axis=-1)[..., 0]
        losses = -(1 - label_smoothing) * target_log_probs - label_smoothing * jnp.mean(log_probabilities, axis=-1)
    is_right = jnp.argmax(logits, axis=-1).astype(targets.dtype) == targets
    weights = (targets != PADDING).astype(logits.dtype) / tokens_per_target
    return {
        "loss": jnp.sum(weights * losses, axis=1),
        "accuracy": jnp.sum(weights * is_right.astype(weights.dtype), axis=1),
    }


def loss(params: Params, batch: PyTree, **bound: Any) -> Array:
    """Return the mean loss of a mini-batch, float[]."""
    return jnp.mean(measure(params, batch, **bound)["loss"])


@partial(jax.jit, static_argnames=("module", "max_length"))
def translate(params: Params, sources: Array, *, module: Transformer, max_length: int) -> Array:
    """Decode greedily, appending the most likely token until the sentence ends.

    All earlier positions are recomputed for each token.

    Args:
        params: the parameters of `module`.
        sources: the source sentences, int[b, s].
        module: the transformer, with the sizes used in training. `build` binds it in
            `problem.init`.
        max_length: the maximum number of tokens to generate, >= 1.

    Returns:
        The translations, int32[b, max_length]. A row holds the tokens, then `END`, then
        `PADDING`.
    """

    def apply_method(method: str, *inputs: Array) -> Array:
        return flax_modules.apply(module, {"params": params}, *inputs, method=method)

    def decode_token(prefix: Array, position: Array) -> tuple[Array, None]:
        logits = lax.dynamic_index_in_dim(apply_method("decode", memory, sources, prefix), position, 1, keepdims=False)
        # sentences consist of words and END, so PADDING and START are excluded
        token = jnp.argmax(logits.at[:, jnp.array([PADDING, START])].set(-jnp.inf), axis=-1).astype(jnp.int32)
        last = lax.dynamic_index_in_dim(prefix, position, 1, keepdims=False)
        token = jnp.where((last == END) | (last == PADDING), PADDING, token)
        return lax.dynamic_update_index_in_dim(prefix, token, position + 1, 1), None

    memory = apply_method("encode", sources)
    written = jnp.full((sources.shape[0], max_length + 1), PADDING, jnp.int32).at[:, 0].set(START)
    written, _ = lax.scan(decode_token, written, jnp.arange(max_length, dtype=jnp.int32))
    return written[:, 1:]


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
    mesh: jax.sharding.Mesh | None = None,
    width: int = 32,
    num_heads: int = 2,
    num_layers: int = 1,
    hidden_width: int = 64,
    is_tied: bool = True,
    label_smoothing: float = 0.1,
    is_bfloat16: bool = False,
) -> base.Problem:
    """Build a sequence-to-sequence problem with a transformer.

    The problem's `evaluate` returns values per token of the test set.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: pairs of integer rows in the format of the module docstring. The inputs
            are the sources [m, s], the targets are [m, t], and `num_classes` is the
            size V of the vocabulary. Defaults to `sequences.reversal()`.
        batch_size: the number of pairs in one worker's mini-batch, >= 1. None means
            that batches come from the host, see `supervised.build`.
        split: "iid", "in_order", "by_label" or "dirichlet", see `data.shard`. The last
            two use the number of tokens in the target as the label.
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        width: the number of features per token, a multiple of `num_heads`. The paper
            uses 512.
        num_heads: the number of heads in each attention layer, >= 1. The paper uses 8.
        num_layers: the number of layers in the encoder, and also in the decoder, >= 1.
            The paper uses 6.
        hidden_width: the number of units in the feed-forward sublayers, >= 1. The paper
            uses 2048.
        is_tied: whether the embedding of tokens is also the last layer.
        label_smoothing: the label smoothing ε, in [0, 1]. The paper uses 0.1.
        is_bfloat16: whether layers compute in bfloat16 during training. Parameters,
            gradients, the loss and evaluation keep the dtype of the parameters.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import stacked
        >>> from elastic_jax.problems import transformer
        >>> problem = transformer.build(num_workers=4)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        22016
    """
    dataset = sequences.reversal() if dataset is None else sequences.check(dataset)
    num_heads = arguments.positive_integer("num_heads", num_heads)
    width = arguments.positive_integer("width", width)
    if width % num_heads:
        raise ValueError(f"width = {width} is out of range; it must be a multiple of num_heads = {num_heads}")
    module = Transformer(
        num_tokens=dataset.num_classes,
        width=width,
        num_heads=num_heads,
        num_layers=arguments.positive_integer("num_layers", num_layers),
        hidden_width=arguments.positive_integer("hidden_width", hidden_width),
        is_tied=arguments.flag("is_tied", is_tied),
    )

    smoothing = arguments.zero_to_one("label_smoothing", label_smoothing)
    num_tokens = sequences.lengths(dataset.train_targets)
    bound: dict[str, Any] = {
        "module": module,
        "label_smoothing": smoothing,
        "tokens_per_target": float(num_tokens.mean()),
    }
    test_tokens = float(sequences.lengths(dataset.test_targets).mean())
    input_specs = tuple(
        jax.ShapeDtypeStruct((1, rows.shape[1]), jnp.int32) for rows in (dataset.train_inputs, dataset.train_targets)
    )
    precision: dict[str, Any] = {"is_bfloat16": True} if arguments.flag("is_bfloat16", is_bfloat16) else {}
    return supervised.build(
        init=partial(flax_modules.init, module=module, inputs=input_specs),
        loss=partial(loss, **bound, **precision),
        measure=partial(measure, **bound),
        test_measure=partial(measure, **(bound | {"tokens_per_target": test_tokens})),
        constants=base.Constants(optimal_value=0.0),
        labels=num_tokens,
        **_gradients.shared(locals()),
    )
