"""Exclude from the comparison the entries whose differences come from a missing gradient.

PyTorch's optimisers skip a parameter whose gradient is None, including its weight
decay, momentum and step count. The recording has zeros there, and the replayed method
takes a step with them. Such a parameter is compared until it first differs, and is set
aside from then on.
"""

import numpy as np

from proofs_check.implementations.jobs import Job
from proofs_check.implementations.replay import Compared


class Gaps:
    """Tracks the evidence for missing gradients in the steps so far. All masks are bool[d] or bool[k, d]."""

    def __init__(self, job: Job, eps: float, *, is_compressed: bool) -> None:
        """Start tracking. `eps` is the precision of the views; `is_compressed` refers to the method's messages."""
        self._job = job
        self._rounding = (8 + job.num_rows) * eps
        self._is_compressed = is_compressed
        sizes = [leaf.size for leaf in job.zeros().values()]
        self._tensors = np.repeat(np.arange(len(sizes)), sizes)
        self._last: tuple[np.ndarray, np.ndarray] | None = None
        self._had_gradient = np.zeros((job.num_rows, sum(sizes)), bool)
        """True for entries that had a nonzero gradient before the last step."""
        self._is_active = np.zeros(sum(sizes), bool)
        """True for entries that have had a gradient or have moved."""
        self.is_set_aside = np.zeros(sum(sizes), bool)

    @property
    def is_unused(self) -> np.ndarray:
        """The entries that are set aside, but never had a gradient and never moved."""
        return self.is_set_aside & ~self._spread(self._is_active)

    def see(self, t: int, views: np.ndarray, grads: np.ndarray, step: Compared) -> Compared:
        """Process step t, and return it with zero differences in the entries that are set aside."""
        views = views.astype(float)
        if self._last is not None:
            last_views, last_grads = self._last
            is_off = step.is_off & ~self.is_set_aside
            if is_off.any():
                is_missing = self._guess(is_off, views == last_views, last_grads == 0)
                self.is_set_aside |= self._spread(np.any(is_off, axis=0)) & (is_missing | self.is_noted(t))
            self._had_gradient |= last_grads != 0
            self._is_active |= np.any(np.abs(views - last_views) > self._rounding * np.abs(views), axis=0)
        self._is_active |= np.any(grads != 0, axis=0)
        self._last = views, grads
        return step._replace(changes=np.where(self.is_set_aside, 0.0, step.changes))

    def is_noted(self, t: int) -> np.ndarray:
        """Return a mask of the entries for which the recording notes a missing gradient before step t."""
        firsts = self._job.first_missing or {}
        return np.array([firsts.get(name, t) < t for name in self._job.shapes])[self._tensors]

    def _guess(self, is_off: np.ndarray, is_still: np.ndarray, is_zero: np.ndarray) -> bool:
        """Return whether zeros stand for missing gradients, in a recording that does not distinguish the two.

        Zeros are also ordinary gradients, so they count only if they explain every difference in the step.
        """
        if self._job.first_missing is not None:
            return False
        is_idle = ~np.stack([self._spread(~row) for row in is_zero])
        if np.all((is_idle & is_still)[is_off]):
            return True
        # An exchange moves idle entries too, and Adam's count shows only with the first gradient.
        is_new = ~np.stack([self._spread(row) for row in self._had_gradient]) & self._had_gradient.any()
        is_suspect = np.any(is_idle | is_new, axis=0)
        return not self._is_compressed and not is_suspect.all() and bool(is_suspect[is_off.any(0)].all())

    def _spread(self, mask: np.ndarray) -> np.ndarray:
        """Extend a mask to whole tensors, if the recording stores the tensor boundaries."""
        return mask if self._job.entries is None else np.isin(self._tensors, self._tensors[mask])
