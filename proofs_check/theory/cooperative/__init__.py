"""Cooperative SGD, which mixes the workers' parameters by matrices: identities, spectra and rates."""

from proofs_check.theory.cooperative import (
    anchored_gossip as anchored_gossip,
    certificate as certificate,
    client_sampling as client_sampling,
    elastic_spectrum as elastic_spectrum,
    late_averages as late_averages,
    mean_dynamics as mean_dynamics,
    mixing_rate as mixing_rate,
    pure_noise as pure_noise,
    random_entries as random_entries,
    reductions as reductions,
    unrolled_consensus as unrolled_consensus,
)
