from . import (
    asynchronous_gossip_sgd as asynchronous_gossip_sgd,
    choco_sgd as choco_sgd,
    decentlam_sgd as decentlam_sgd,
    exact_diffusion_sgd as exact_diffusion_sgd,
    gossip_sgd as gossip_sgd,
    gradient_tracking_sgd as gradient_tracking_sgd,
    lead_sgd as lead_sgd,
    noloco_sgd as noloco_sgd,
    push_sum_sgd as push_sum_sgd,
    quasi_global_momentum_sgd as quasi_global_momentum_sgd,
    swarm_sgd as swarm_sgd,
)
