"""Decentralised gradient descent on a ring in decent-bench.

Run it as `python with_decent_bench.py NUM_WORKERS`.
"""

from __future__ import annotations

import sys

import networkx
from decent_array import interoperability
from decent_bench.agents import Agent
from decent_bench.algorithms.p2p import DGD
from decent_bench.costs import QuadraticCost
from decent_bench.networks import P2PNetwork
from work import STEP_SIZE, quadratics, serve

interoperability.set_backend("numpy", "cpu")
agents = [
    Agent(QuadraticCost(*map(interoperability.from_numpy, coefficients)), state_snapshot_period=10**9)
    for coefficients in zip(*quadratics(int(sys.argv[1])), strict=True)
]
network = P2PNetwork(networkx.cycle_graph(len(agents)), agents)
algorithm = DGD(step_size=STEP_SIZE)
serve(lambda length: algorithm.run(network, length))
