"""Inequalities that hold in every run, at every step and for every worker, without statistics."""

from proofs_check.theory.pathwise import barrier_rule as barrier_rule
from proofs_check.theory.pathwise import co_coercive as co_coercive
from proofs_check.theory.pathwise import descent as descent
from proofs_check.theory.pathwise import lipschitz_gradients as lipschitz_gradients
from proofs_check.theory.pathwise import missed_updates as missed_updates
from proofs_check.theory.pathwise import missing_norms as missing_norms
from proofs_check.theory.pathwise import number_missing as number_missing
from proofs_check.theory.pathwise import strong_convexity as strong_convexity
