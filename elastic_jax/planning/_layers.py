"""The time of a round in which layers are sent during the backward pass."""

from __future__ import annotations


def round_by_layers(
    period: int,
    step_seconds: float,
    *,
    num_layers: int,
    bits: float,
    bandwidth: float,
    layers_per_fragment: int | None = None,
    overlap: int = 0,
) -> float:
    """Return the seconds of a round that sends each layer once its gradient is known.

    A step of a model with K layers consists of 3 K - 1 pieces of equal length. The
    forward pass has K pieces. The backward pass has one piece for the gradient of each
    layer's parameters, and one for the gradient of each layer's inputs, except in the
    first layer. A round takes

        H c + Σ_f max(0, E_f - (1 + D) c)

    where E_f is the time from the beginning of the step in which fragment f is sent
    until the fragment's last layer has arrived. With H = 1, this is data-parallel
    training that sends gradients during the backward pass.

    Args:
        period: the number H >= 1 of steps in a round.
        step_seconds: the time c > 0 to compute one step.
        num_layers: the number K >= 1 of layers, all of equal size.
        bits: the number of bits that a worker sends in a round, > 0.
        bandwidth: the bandwidth in bits per second, > 0.
        layers_per_fragment: the number p of layers in a fragment, if the layers are
            sent in F = ⌈K/p⌉ fragments, each in its own step. Fragment f has the layers
            f, f + F, f + 2 F, ...
        overlap: the number D >= 0 of further steps that a fragment may take to arrive.

    Source: Douillard et al., Streaming DiLoCo with overlapping communication, 2025,
    arXiv 2501.18512 (second hand), appendix; Charles et al., Communication-Efficient
    Language Model Training Scales Reliably and Robustly, 2025, arXiv 2503.09799 (read).
    """
    part = step_seconds / (3 * num_layers - 1)
    layer_seconds = bits / num_layers / bandwidth
    num_fragments = 1 if layers_per_fragment is None else -(-num_layers // layers_per_fragment)
    seconds = period * step_seconds
    for fragment in range(num_fragments):
        arrived = 0.0
        for layer in reversed(range(fragment, num_layers, num_fragments)):
            ready = step_seconds if layer == 0 else (num_layers + 2 * (num_layers - layer)) * part
            arrived = max(arrived, ready) + layer_seconds
        seconds += max(0.0, arrived - (1 + overlap) * step_seconds)
    return seconds
