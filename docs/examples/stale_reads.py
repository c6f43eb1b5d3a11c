"""Record four PyTorch workers that finish in random order, each at the parameters that it read last."""

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

torch.manual_seed(0)
features, targets = torch.randn(512, 10), torch.randn(512, 1)
model, step_size = torch.nn.Linear(10, 1), 0.05
params = parameters_to_vector(model.parameters()).detach().clone()
# the step in which each worker read, and what
read = {worker: (0, params.clone()) for worker in range(4)}
run = {"params": [params.numpy()], "views": [], "updates": [], "staleness": []}
for t in range(300):
    worker = int(torch.randint(4, ()))
    read_step, view = read[worker]
    vector_to_parameters(view, model.parameters())
    batch = torch.randint(512, (32,))
    loss = torch.nn.functional.mse_loss(model(features[batch]), targets[batch])
    update = -step_size * parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
    params = params + update
    read[worker] = (t + 1, params.clone())
    row = {"params": params, "views": view, "updates": update, "staleness": t - read_step}
    for name, value in row.items():
        run[name].append(torch.as_tensor(value).numpy())
np.savez("run.npz", **run, step_size=step_size)
