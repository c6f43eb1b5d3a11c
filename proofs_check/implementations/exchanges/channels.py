"""The rows that workers send and receive: parameters between steps, gradients before a step, or models in a round."""

from typing import NamedTuple, Protocol

import numpy as np

from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps
from proofs_check.implementations.exchanges.tensors import Tensors


class Exchange(NamedTuple):
    """One exchange, in which k rows are sent and m rows are received."""

    sent: np.ndarray
    """[k, d]."""
    received: np.ndarray
    """[m, d]."""
    rounding: np.ndarray
    """[d]. The largest rounding error of a weighted mean of the rows that are sent."""
    shares: np.ndarray | None = None
    """[k]. The senders' shares of the examples, if they are known."""

    def take(self, columns: np.ndarray | slice) -> "Exchange":
        """Return the exchange restricted to the given columns."""
        return Exchange(self.sent[:, columns], self.received[:, columns], self.rounding[columns], self.shares)


class Channel(Protocol):
    """The exchanges of a job."""

    tensors: Tensors
    is_scaled: bool
    """True if each receiver may multiply what it gets by a factor."""

    def read(self, t: int, previous: int) -> Exchange:
        """Return the exchange of step t. `previous` is the step of the previous exchange, or -1."""


class Parameters:
    """Worker i sends y_t^i, its parameters after step t, and receives v_{t+1}^i, those before the next step."""

    is_scaled = False

    def __init__(self, steps: WorkerSteps) -> None:
        """Create a channel that reads from `steps`."""
        self.steps = steps
        self.tensors = steps.tensors

    def read(self, t: int, previous: int) -> Exchange:
        """Return the exchange after step t.

        Its rounding error also accounts for the start of the round, which a job may
        subtract.
        """
        sent, received = self.sent(t), self.start(t + 1)
        sizes = _largest(sent, received, self.start(previous + 1))
        return Exchange(sent, received, self.tensors.rounding(sizes, len(sent)))

    def start(self, t: int) -> np.ndarray:
        """Return v_t, [n, d]."""
        return self.steps.params(t)[0]

    def sent(self, t: int) -> np.ndarray:
        """Return y_t, [n, d]."""
        return self.steps.params(t)[1]


class EarlierParameters:
    """As in D-PSGD, worker i sends v_t^i, and adds its update y_t^i - v_t^i to what it receives."""

    is_scaled = False

    def __init__(self, steps: WorkerSteps) -> None:
        """Create a channel that reads from `steps`."""
        self.steps = steps
        self.tensors = steps.tensors

    def read(self, t: int, previous: int) -> Exchange:  # noqa: ARG002
        """Return the exchange during step t."""
        (before, after), following = self.steps.params(t), self.steps.params(t + 1)[0]
        rounding = self.tensors.rounding(_largest(before, after, following), len(before) + 2)
        return Exchange(before, following - (after - before), rounding)


class Gradients:
    """Worker i sends its local gradient, and receives the gradient that is passed to its optimiser."""

    is_scaled = True

    def __init__(self, steps: WorkerSteps) -> None:
        """Create a channel that reads from `steps`."""
        self.steps = steps
        self.tensors = steps.tensors

    def read(self, t: int, previous: int) -> Exchange:  # noqa: ARG002
        """Return the exchange before step t.

        The job may sum terms that cancel, such as micro-batches or a hook's error
        feedback. The rounding error is therefore taken relative to the largest entry of
        a tensor. It allows for 8 extra terms, or for 128 terms in float32.
        """
        applied, own = self.steps.grads(t)  # type: ignore[misc]
        sizes = self.tensors.per_column(self.tensors.max(_largest(own)))
        rounding = np.maximum(self.tensors.rounding(sizes, len(own) + 8), 2.0**-17 * sizes)
        return Exchange(own, applied, rounding)


class Models:
    """The clients of a round send their models, and receive the server's new model."""

    is_scaled = False

    def __init__(self, rounds: Rounds) -> None:
        """Create a channel that reads from `rounds`."""
        self.rounds = rounds
        self.tensors = rounds.tensors

    def read(self, t: int, previous: int) -> Exchange:  # noqa: ARG002
        """Return the exchange at the end of round t."""
        rows, sizes = self.rounds.rows(t), self.rounds.sizes[t]
        shares = sizes / sizes.sum() if 0 < sizes.sum() < np.inf else None
        return Exchange(rows[2:], rows[1:2], self.tensors.rounding(_largest(rows), len(sizes)), shares)

    def start(self, t: int) -> np.ndarray:
        """Return the server's model before round t, [1, d]."""
        return self.rounds.rows(t)[:1]


class Changes:
    """The clients of a round send their model changes, and receive the change of the server's model."""

    is_scaled = False

    def __init__(self, rounds: Rounds) -> None:
        """Create a channel that reads from `rounds`."""
        self.models = Models(rounds)
        self.tensors = rounds.tensors

    def read(self, t: int, previous: int) -> Exchange:
        """Return the exchange at the end of round t. The weights may sum to more than 1, which enlarges errors."""
        exchange, start = self.models.read(t, previous), self.models.start(t)
        return Exchange(exchange.sent - start, exchange.received - start, 2 * exchange.rounding, exchange.shares)


def _largest(*arrays: np.ndarray) -> np.ndarray:
    return np.max([np.abs(rows).max(0) for rows in arrays], axis=0)
