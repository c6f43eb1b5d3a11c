"""Compressors: their errors, their expected output, and the effect of error feedback."""

from proofs_check.theory.compression import (
    contraction as contraction,
    exact_identities as exact_identities,
    folded_step_size as folded_step_size,
    memory_norms as memory_norms,
    memory_recursion as memory_recursion,
    outer_memory as outer_memory,
    unbiased_quantizer as unbiased_quantizer,
)
