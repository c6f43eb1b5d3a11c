"""Elastic consistency: bounds on the distance between views and global parameters, E‖x_t - v_t^i‖² <= α² B²."""

from proofs_check.theory.consistency import (
    crashes as crashes,
    definition as definition,
    error_feedback as error_feedback,
    gradient_differences as gradient_differences,
    late_and_lost_messages as late_and_lost_messages,
    late_messages as late_messages,
    lost_for_ever as lost_for_ever,
    lost_messages as lost_messages,
    norm_bounded_scheduler as norm_bounded_scheduler,
    piggybacked_messages as piggybacked_messages,
    rounds_in_flight as rounds_in_flight,
    stale_reads as stale_reads,
    unbiased_gradients as unbiased_gradients,
    unseen_writes as unseen_writes,
    unsent_and_undelivered as unsent_and_undelivered,
    unsent_and_unseen as unsent_and_unseen,
    variance_bounded_scheduler as variance_bounded_scheduler,
)
