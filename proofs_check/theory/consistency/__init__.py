"""Elastic consistency: bounds on the distance between views and global parameters, E‖x_t - v_t^i‖² <= α² B²."""

from proofs_check.theory.consistency import crashes as crashes
from proofs_check.theory.consistency import definition as definition
from proofs_check.theory.consistency import error_feedback as error_feedback
from proofs_check.theory.consistency import gradient_differences as gradient_differences
from proofs_check.theory.consistency import late_and_lost_messages as late_and_lost_messages
from proofs_check.theory.consistency import late_messages as late_messages
from proofs_check.theory.consistency import lost_for_ever as lost_for_ever
from proofs_check.theory.consistency import lost_messages as lost_messages
from proofs_check.theory.consistency import norm_bounded_scheduler as norm_bounded_scheduler
from proofs_check.theory.consistency import piggybacked_messages as piggybacked_messages
from proofs_check.theory.consistency import rounds_in_flight as rounds_in_flight
from proofs_check.theory.consistency import stale_reads as stale_reads
from proofs_check.theory.consistency import unbiased_gradients as unbiased_gradients
from proofs_check.theory.consistency import unseen_writes as unseen_writes
from proofs_check.theory.consistency import unsent_and_undelivered as unsent_and_undelivered
from proofs_check.theory.consistency import unsent_and_unseen as unsent_and_unseen
from proofs_check.theory.consistency import variance_bounded_scheduler as variance_bounded_scheduler

declared_bound = definition  # its released name
