"""Greedy decoding of a transformer, with cached keys and values.

    token_t = argmax_w logits_t[w],    logits_t = decode(memory, START token_1 ... token_{t-1})[t]

Tokens are generated one by one until `END`, as in `transformer.translate`. That
function recomputes all earlier positions for each token. Here, every layer caches the
keys and values of the earlier positions, so a token costs only one position of the
decoder:

    q_t, k_t, v_t  = projections of the normalised hidden_t,    K_t = K_{t-1} k_t,    V_t = V_{t-1} v_t
    hidden_t      += softmax(q_t K_t^T / √d) V_t                d the features of a head

The keys and values of the source sentence are computed once. Sentences are decoded in
groups of similar length. A group stops when all its sentences have ended.

Source: Vaswani et al., Attention Is All You Need, NeurIPS 2017,
arXiv 1706.03762 (recalled), section 3.1.
Departures: no beam search.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from jax import Array, lax

from elastic_jax._core import arguments
from elastic_jax.base import Params, PyTree
from elastic_jax.problems import flax_modules, sequences, transformer
from elastic_jax.problems.sequences import END, PADDING, START
from elastic_jax.problems.transformer import Transformer

TO_ITSELF, TO_SOURCE = "MultiHeadDotProductAttention_0", "MultiHeadDotProductAttention_1"
"""Flax's names of the two attentions in a decoder layer."""


def greedy(params: Params, sources: Any, *, module: Transformer, max_length: int, batch_size: int = 64) -> np.ndarray:
    """Translate each source sentence, always choosing the most likely next token.

    Args:
        params: the parameters of `module`, [...].
        sources: the source sentences int[m, s], made of words and `PADDING`.
        module: the transformer, with the sizes used in training. `transformer.build`
            binds it in `problem.init`.
        max_length: the maximum number of tokens to generate, >= 1.
        batch_size: the number of sentences decoded at once, >= 1.

    Returns:
        The translations, int32[m, max_length]. A row holds the tokens, then `END`, then
        `PADDING`. A sentence that is cut off does not have `END`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    arguments.instance("module", module, Transformer, 'e.g. problem.init.keywords["module"]')
    max_length = arguments.positive_integer("max_length", max_length)
    batch_size = arguments.integer("batch_size", batch_size, low=1, high=math.inf)
    rows = np.asarray(sources)
    if rows.ndim != 2 or not np.issubdtype(rows.dtype, np.integer):
        raise ValueError(f"sources has shape {list(rows.shape)} and dtype {rows.dtype}; it must be integers [m, s]")

    order = np.argsort(sequences.lengths(rows), kind="stable")
    translations = np.zeros((len(rows), max_length), np.int32)
    for begin in range(0, len(rows), batch_size):
        group = order[begin : begin + batch_size]
        # the last group is filled up with copies of its own sentences, so that all groups use the same program
        filled = jnp.asarray(rows[np.resize(group, batch_size)], jnp.int32)
        translations[group] = np.asarray(_write(params, filled, module=module, max_length=max_length))[: len(group)]
    return translations


class Writing(NamedTuple):
    """The state of a batch of sentences during decoding."""

    place: Array
    """int32[]. The number t of tokens generated so far."""
    last: Array
    """int32[b]. The last token of each sentence, initially `START`."""
    written: Array
    """int32[b, max_length]. The tokens generated so far."""
    past: PyTree
    """Cached keys and values of each layer, [b, max_length, heads, features].

    The entries from position t on are zero.
    """


@partial(jax.jit, static_argnames=("module", "max_length"))
def _write(params: Params, sources: Array, *, module: Transformer, max_length: int) -> Array:
    memory = flax_modules.apply(module, {"params": params}, sources, method="encode")
    is_word = sources != PADDING
    source_caches = [_keys_and_values(params[f"decoder_{i}"][TO_SOURCE], memory) for i in range(module.num_layers)]
    shape = (len(sources), max_length, module.num_heads, module.width // module.num_heads)
    empty_cache = jnp.zeros(shape, memory.dtype)
    encodings = jnp.asarray(transformer.positions(max_length, module.width), memory.dtype)

    def should_continue(state: Writing) -> Array:
        return (state.place < max_length) & jnp.any(~_has_ended(state.last))

    def decode_token(state: Writing) -> Writing:
        hidden = module.width**0.5 * params["embedding"]["embedding"][state.last] + encodings[state.place][None]
        is_past = jnp.broadcast_to(jnp.arange(max_length, dtype=jnp.int32) <= state.place, state.written.shape)
        past = []
        for i, cache in enumerate(state.past):
            layer = params[f"decoder_{i}"]
            normed = _layer_norm(layer["LayerNorm_0"], hidden)
            new_entry = _keys_and_values(layer[TO_ITSELF], normed)
            past.append(jax.tree.map(partial(_set_position, position=state.place), cache, new_entry))
            hidden = hidden + _attend(layer[TO_ITSELF], normed, past[-1], is_past)
            normed = _layer_norm(layer["LayerNorm_1"], hidden)
            hidden = hidden + _attend(layer[TO_SOURCE], normed, source_caches[i], is_word)
            inner = nn.relu(_dense(layer["Dense_0"], _layer_norm(layer["LayerNorm_2"], hidden)))
            hidden = hidden + _dense(layer["Dense_1"], inner)

        hidden = _layer_norm(params["decoder_norm"], hidden)
        logits = hidden @ (params["embedding"]["embedding"].T if module.is_tied else params["last"]["kernel"])
        # sentences consist of words and END, so PADDING and START are excluded
        token = jnp.argmax(logits.at[:, jnp.array([PADDING, START])].set(-jnp.inf), axis=-1).astype(jnp.int32)
        token = jnp.where(_has_ended(state.last), PADDING, token)
        return Writing(state.place + 1, token, _set_position(state.written, token, position=state.place), past)

    start = Writing(
        place=jnp.zeros((), jnp.int32),
        last=jnp.full(len(sources), START, jnp.int32),
        written=jnp.full((len(sources), max_length), PADDING, jnp.int32),
        past=[(empty_cache, empty_cache)] * module.num_layers,
    )
    return lax.while_loop(should_continue, decode_token, start).written


def _has_ended(last: Array) -> Array:
    return (last == END) | (last == PADDING)


def _set_position(rows: Array, update: Array, *, position: Array) -> Array:
    return lax.dynamic_update_index_in_dim(rows, update, position, 1)


def _keys_and_values(attention: Params, hidden: Array) -> tuple[Array, Array]:
    """Project [b, ..., width] to keys and values, each [b, ..., heads, features]."""
    return _project(attention["key"], hidden), _project(attention["value"], hidden)


def _attend(attention: Params, queries: Array, cache: tuple[Array, Array], mask: Array) -> Array:
    """Attend from queries [b, width] to a cache, and return [b, width].

    The cached keys and values are [b, s, heads, features]. `mask`, bool[b, s], selects
    the positions to attend to.
    """
    query = _project(attention["query"], queries)
    keys, values = cache
    scores = jnp.einsum("bhf,bshf->bhs", query, keys) / query.shape[-1] ** 0.5
    weights = jax.nn.softmax(jnp.where(mask[:, None], scores, jnp.finfo(scores.dtype).min))
    heads = jnp.einsum("bhs,bshf->bhf", weights, values)
    return jnp.einsum("bhf,hfw->bw", heads, attention["out"]["kernel"]) + attention["out"]["bias"][None]


def _project(dense: Params, hidden: Array) -> Array:
    """[..., width] -> [..., heads, features]."""
    projected = jnp.einsum("...w,whf->...hf", hidden, dense["kernel"])
    return projected + jnp.broadcast_to(dense["bias"], projected.shape)


def _dense(dense: Params, hidden: Array) -> Array:
    return hidden @ dense["kernel"] + dense["bias"][None]


def _layer_norm(norm: Params, hidden: Array) -> Array:
    return flax_modules.apply(nn.LayerNorm(), {"params": norm}, hidden)
