"""`Recorder.watch` follows PyTorch code as people write it, and leaves the job as it was. Workers share a process."""

import copy
import gc
import io
import subprocess
import sys
import warnings
import weakref
from pathlib import Path

import pytest
from commands import exit_status
from wording import says

from elastic_jax import recorder as recorder_module
from elastic_jax.recorder import Recorder
from proofs_check.implementations import rank_files
from proofs_check.implementations.exchanges import description, report

pytestmark = pytest.mark.slow
torch = pytest.importorskip("torch")
nn = torch.nn

EVERY_4 = "every 4 steps, the mean."


def network(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), *middle, nn.Tanh(), nn.Linear(16, 4))


def loss_of(net):
    inputs = torch.randn(16, 8, dtype=net[0].weight.dtype)
    return (net(inputs) - inputs[:, :4]).square().mean()


def usual_step(net, optimizer, *_):
    optimizer.zero_grad()
    loss_of(net).backward()
    optimizer.step()


@torch.no_grad()
def average(tensors_of, nets):
    for copies in zip(*map(tensors_of, nets), strict=True):
        if copies[0].is_floating_point():
            mean = torch.stack(copies).mean(0)
            for each in copies:
                each.copy_(mean)


def average_params(nets):
    average(nn.Module.parameters, nets)


def local_sgd(
    folder,
    *,
    make=network,
    optimize=lambda net: torch.optim.AdamW(net.parameters()),
    step=usual_step,
    exchange=average_params,
):
    """Train two workers that exchange every 4 steps; return their networks. Without a folder, they are not watched."""
    nets = [make() for _ in range(2)]
    optimizers = [optimize(net) for net in nets]
    for rank in range(2 if folder else 0):
        Recorder(folder, rank=rank, num_workers=2).watch(nets[rank], optimizers[rank])
    for t in range(17):
        for rank in range(2):
            step(nets[rank], optimizers[rank], t, rank)
        if t % 4 == 3:
            exchange(nets)
    return nets


def describe(folder):
    found = report.as_data(description.describe(rank_files.load(folder)))
    return "\n".join([*found["warnings"], *found["lines"]])


def with_closure(net, optimizer, *_):
    def closure():
        optimizer.zero_grad()
        (loss := loss_of(net)).backward()
        return loss

    optimizer.step(closure)


def with_accumulation(net, optimizer, *_):
    optimizer.zero_grad(set_to_none=False)
    for _ in range(3):
        loss_of(net).backward()
    nn.utils.clip_grad_norm_(net.parameters(), 0.1)
    optimizer.step()


def with_two_passes(net, optimizer, *_):
    """As in SAM, whose second gradient is at other parameters."""
    loss_of(net).backward()
    moves = [0.1 * param.grad for param in net.parameters()]
    torch._foreach_add_([param.data for param in net.parameters()], moves)
    optimizer.zero_grad()
    loss_of(net).backward()
    torch._foreach_sub_([param.data for param in net.parameters()], moves)
    optimizer.step()
    optimizer.zero_grad()


def with_a_trial(net, optimizer, t, _):
    if t == 0:
        loss_of(net).backward()
    usual_step(net, optimizer)


def with_autograd_grad(net, optimizer, *_):
    for param, grad in zip(net.parameters(), torch.autograd.grad(loss_of(net), list(net.parameters())), strict=True):
        param.grad = grad
    optimizer.step()


def with_unfreezing(net, optimizer, t, _):
    net[0].requires_grad_(t >= 6)
    if t == 6:
        optimizer.add_param_group({"params": net[0].parameters()})
    usual_step(net, optimizer)


def with_two_optimizers(net, optimizers, *_):
    net.zero_grad()
    loss_of(net).backward()
    for optimizer in optimizers:
        optimizer.step()


def two_optimizers(net):
    matrices, vectors = ([each for each in net.parameters() if each.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.Muon(matrices, 0.01), torch.optim.AdamW(vectors)]


def with_sparse_grads(net, optimizer, *_):
    optimizer.zero_grad()
    net(torch.randint(8, (6,))).square().sum().backward()
    optimizer.step()


STYLES = {
    "closure": {"step": with_closure},
    "accumulation": {"step": with_accumulation},
    "two passes": {"step": with_two_passes},
    "a trial pass": {"step": with_a_trial},
    "autograd.grad": {"step": with_autograd_grad},
    "unfreezing": {"step": with_unfreezing, "optimize": lambda net: torch.optim.AdamW(net[2].parameters())},
    "two optimisers": {"step": with_two_optimizers, "optimize": two_optimizers},
    "changes .grad": {"optimize": lambda net: torch.optim.SGD(net.parameters(), 0.1, 0.9, nesterov=True, foreach=True)},
    "bfloat16": {
        "make": lambda: network().bfloat16(),
        "optimize": lambda net: torch.optim.AdamW(net.parameters(), 0.01),
    },
    "float64": {"make": lambda: network().double()},
    "sparse": {
        "make": lambda: (network(), nn.Embedding(8, 16, sparse=True))[1],
        "optimize": lambda net: torch.optim.SGD(net.parameters(), 0.1),
        "step": with_sparse_grads,
    },
}


@pytest.mark.parametrize("style", STYLES)
def test_a_job_is_described_and_unchanged(tmp_path, style):
    watched, plain = (local_sgd(folder, **STYLES[style]) for folder in (tmp_path, None))
    assert all(map(torch.equal, watched[1].parameters(), plain[1].parameters()))
    text = describe(tmp_path)
    assert f"17 steps, {len([*plain[0].parameters()])} tensor" in text
    assert says(text, f"Parameters: {EVERY_4}\nGradients: … its own.\nStep size")


@pytest.mark.parametrize("skipped", [0, 5, 7, 8])
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("fused", [False, True])
def test_a_scaler_skips_a_step_on_one_rank(tmp_path, skipped, set_to_none, fused):
    scalers = [torch.amp.GradScaler("cpu") for _ in range(2)]

    def step(net, optimizer, t, rank):
        optimizer.zero_grad(set_to_none)
        scalers[rank].scale(loss_of(net) * (torch.inf if (t, rank) == (skipped, 1) else 1)).backward()
        scalers[rank].step(optimizer)
        scalers[rank].update()

    def gossip(nets):  # the workers never become equal, so only the recorder can line up their steps
        first, second = (nn.utils.parameters_to_vector(net.parameters()).detach() for net in nets)
        for net, row in zip(nets, (0.75 * first + 0.25 * second, 0.25 * first + 0.75 * second), strict=True):
            nn.utils.vector_to_parameters(row, net.parameters())

    local_sgd(
        tmp_path, step=step, exchange=gossip, optimize=lambda net: torch.optim.AdamW(net.parameters(), fused=fused)
    )
    assert all(abs(each.read()[2:3]).max(initial=0) < 10 for each in rank_files.load(tmp_path).ranks[0])  # unscaled
    text = describe(tmp_path)
    assert says(text, "Parameters: every 4 steps, gossip … complete graph, … 0.75 and 0.25")
    assert says(text, f"skipped in step {skipped} … worker 1.")


def test_a_first_step_that_overflows_outside_the_sample_counts(tmp_path):
    def step(net, optimizer, t, _):
        optimizer.zero_grad()
        (loss_of(net) + (torch.inf * net[0].weight[0, 4] if t == 0 else 0)).backward()
        if t:
            optimizer.step()

    local_sgd(tmp_path, step=step)
    assert 4 not in rank_files.load(tmp_path).ranks[0][0].layout.tensors["0.weight"].entries
    assert f"17 steps, 4 tensors.\nParameters: {EVERY_4}" in describe(tmp_path)


def test_an_outer_optimiser_in_the_list_is_left_out(tmp_path):
    def optimize(net):
        return [torch.optim.AdamW(net.parameters()), torch.optim.SGD(net.parameters(), 0.7)]

    with pytest.warns(UserWarning, match="an outer one"):
        local_sgd(tmp_path, optimize=optimize, step=lambda net, optimizers, *_: usual_step(net, optimizers[0]))
    assert f"Parameters: {EVERY_4}" in describe(tmp_path)


def test_gradients_that_are_never_cleared(tmp_path):
    local_sgd(tmp_path, step=lambda net, optimizer, *_: (loss_of(net).backward(), optimizer.step()))
    assert says(describe(tmp_path), "not cleared … 1 to 16")


def test_an_optimiser_that_is_not_watched_is_pointed_out(tmp_path):
    others = {}

    def optimize(net):
        watched, others[net] = two_optimizers(net)
        return watched

    local_sgd(tmp_path, optimize=optimize, step=lambda net, first, *_: with_two_optimizers(net, [first, others[net]]))
    text = describe(tmp_path)
    assert f"(0.weight and 2.weight): {EVERY_4}" in text
    assert says(text, "`watch` … all optimisers")


@pytest.mark.parametrize(
    ("tensors_of", "words"),
    [
        (nn.Module.parameters, "Buffers, 2 tensors (1.running_mean and 1.running_var): never exchanged."),
        (lambda net: net.state_dict().values(), f"8 tensors.\nParameters: {EVERY_4}\nGradients"),
    ],
)
def test_batch_statistics(tmp_path, tensors_of, words):
    nets = local_sgd(
        tmp_path, make=lambda: network(nn.BatchNorm1d(16)), exchange=lambda nets: average(tensors_of, nets)
    )
    assert words in describe(tmp_path)

    torch.save(nets[0], io.BytesIO())
    loss_of(copy.deepcopy(nets[0])).backward()
    with warnings.catch_warnings(action="ignore"):  # it is deprecated
        torch.jit.script(nets[0])


@pytest.mark.filterwarnings("ignore:Using `torch.compile", "ignore:`torch.jit.script_method")
def test_a_compiled_model(tmp_path):
    compiled = {}

    def step(net, optimizer, *_):
        optimizer.zero_grad()
        model = compiled.setdefault(net, torch.compile(net, backend="aot_eager", fullgraph=True))
        model(torch.randn(16, 8)).square().mean().backward()
        compiled.setdefault(optimizer, torch.compile(optimizer.step, backend="eager"))()

    local_sgd(tmp_path, make=lambda: network(nn.BatchNorm1d(16)), step=step)
    text = describe(tmp_path)
    assert f"Parameters: {EVERY_4}" in text
    assert "as under torch.compile" in text


class Subclass(torch.optim.SGD):
    """Exchanges before and after PyTorch's step."""

    def step(self):
        """Take a step."""
        self.exchange()
        super().step()
        self.exchange()


class Wrapper:
    """Has an outer optimiser, too."""

    def __init__(self, params):
        """Wrap SGD."""
        self.outer, self.inner = torch.optim.SGD(params, 0.7), torch.optim.SGD(params, 0.125)

    def step(self):
        """Take a step."""
        self.inner.step()
        self.exchange()


@pytest.mark.parametrize("place", ["subclass", "wrapper", "earlier hooks", "later hooks"])
def test_an_exchange_next_to_the_step_is_not_taken_for_the_step(tmp_path, place):
    net = network()
    params = list(net.parameters())
    optimizer = {"subclass": Subclass(params, 0.125), "wrapper": Wrapper(params)}.get(
        place, torch.optim.SGD(params, 0.125)
    )

    def exchange(*_):
        for param in params:
            param.data += 1

    def add_hooks():
        optimizer.register_step_pre_hook(exchange)
        optimizer.register_step_post_hook(exchange)

    optimizer.exchange = exchange
    if place == "earlier hooks":
        add_hooks()
    Recorder(tmp_path, rank=0, num_workers=1).watch(net, optimizer)
    if place == "later hooks":
        add_hooks()
    for _ in range(3):
        net.zero_grad()
        loss_of(net).backward()
        optimizer.step()
    records = rank_files.load(tmp_path).ranks[0]
    assert len(records) == 3
    for before, after, applied, own in (record.read() for record in records):
        assert (after == before - 0.125 * applied).all()
        assert (applied == own).all()


def test_an_exchange_between_backward_and_step_is_d_psgd(tmp_path):
    nets = [network() for _ in range(2)]
    optimizers = [torch.optim.SGD(net.parameters(), 0.1) for net in nets]
    for rank in range(2):
        Recorder(tmp_path, rank=rank, num_workers=2).watch(nets[rank], optimizers[rank])
    for _ in range(9):
        for net in nets:
            net.zero_grad()
            loss_of(net).backward()
        average_params(nets)
        for optimizer in optimizers:
            optimizer.step()
    assert "combine_first=True" in describe(tmp_path)
    assert [exit_status("check", tmp_path, "--algorithm", name) for name in ("d_psgd", "gossip_sgd")] == [
        0,
        1,
    ]


@pytest.mark.parametrize("is_killed_later", [False, True])
def test_a_restart_from_a_checkpoint_continues_the_recording(tmp_path, is_killed_later):
    checkpoints = []
    for steps in (range(10 if is_killed_later else 8), range(8, 17)):
        nets = [network() for _ in range(2)]
        optimizers = [torch.optim.AdamW(net.parameters()) for net in nets]
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            for each, saved in zip((net, optimizer), checkpoints[rank] if checkpoints else (), strict=False):
                each.load_state_dict(saved)
            Recorder(tmp_path, rank=rank, num_workers=2).watch(net, optimizer)
        with warnings.catch_warnings(record=True, action="always") as caught:
            for t in steps:
                for net, optimizer in zip(nets, optimizers, strict=True):
                    usual_step(net, optimizer)
                if t % 4 == 3:
                    average_params(nets)
                if t == 7:
                    checkpoints = copy.deepcopy(
                        [(net.state_dict(), each.state_dict()) for net, each in zip(nets, optimizers, strict=True)]
                    )
    assert not caught
    text = describe(tmp_path)
    assert f"17 steps, 4 tensors.\nParameters: {EVERY_4}" in text
    assert "restarted before step 8" in text


def test_a_new_model_and_optimiser_in_each_round(tmp_path):
    server, recorders = network(), [Recorder(tmp_path, rank=rank, num_workers=2) for rank in range(2)]
    first = None
    for _ in range(4):
        nets = [copy.deepcopy(server) for _ in recorders]
        first = first or weakref.ref(nets[0])
        for net, recorder, num_steps in zip(nets, recorders, (4, 2), strict=True):
            recorder.watch(net, optimizer := torch.optim.SGD(net.parameters(), 0.1))
            for _ in range(num_steps):
                usual_step(net, optimizer)
        average_params(nets)
        server.load_state_dict(nets[0].state_dict())
    assert EVERY_4 in describe(tmp_path)
    gc.collect()
    assert first() is None


@pytest.mark.parametrize("wrong", ["model", "optimizer", "folder", "later"])
def test_the_job_continues_after_a_warning(tmp_path, wrong):
    net = network()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    (tmp_path / "file").touch()
    with pytest.warns(UserWarning, match="job continues") as caught:  # noqa: PT031
        recorder = Recorder(tmp_path / ("file" if wrong == "folder" else "run"), rank=0, num_workers=1)
        recorder.watch({} if wrong == "model" else net, object() if wrong == "optimizer" else optimizer)
        usual_step(net, optimizer)
        net.named_buffers = None
        usual_step(net, optimizer)
        usual_step(net, optimizer)
    assert len(caught) == 1
    if wrong == "later":
        assert "stopped early. TypeError" in describe(tmp_path / "run")


class Gossiping(torch.optim.Optimizer):
    """Steps in one direction, and mixes with what the other worker has sent."""

    def __init__(self, params, direction):
        """Take the function that turns a gradient into the direction."""
        super().__init__(params, {"lr": 0.05})
        self.direction = direction

    def stepped(self):
        """Return the parameters after the local update."""
        return [(param - 0.05 * self.direction(param.grad)).detach() for param in self.param_groups[0]["params"]]

    def step(self):
        """Take a step."""
        for param, own, other in zip(self.param_groups[0]["params"], self.stepped(), self.received, strict=True):
            param.data.copy_(0.75 * own + 0.25 * other)


@pytest.mark.parametrize(("direction", "statuses"), [(torch.clone, [0, 1]), (torch.sign, [3, 1])])
def test_an_exchange_inside_a_step_is_found_or_not_denied(tmp_path, direction, statuses, capsys):
    nets = [network() for _ in range(2)]
    optimizers = [Gossiping(net.parameters(), direction) for net in nets]
    for rank in range(2):
        Recorder(tmp_path, rank=rank, num_workers=2).watch(nets[rank], optimizers[rank])
    for _ in range(9):
        for net in nets:
            net.zero_grad()
            loss_of(net).backward()
        optimizers[1].received, optimizers[0].received = (each.stepped() for each in optimizers)
        for optimizer in optimizers:
            optimizer.step()
    methods = ["gossip_sgd", "--set", "mixing=cycle([[[0.75,0.25],[0.25,0.75]]])"], ["local_sgd"]
    assert [exit_status("check", tmp_path, "--algorithm", *method) for method in methods] == statuses
    output = capsys.readouterr().out
    assert "never" not in output
    assert ("record_step" in output) == bool(statuses[0])


def test_a_rule_of_the_buffers_is_not_one_of_the_parameters(tmp_path):
    nets = [network(nn.BatchNorm1d(16)) for _ in range(2)]
    optimizers = [torch.optim.AdamW(net.parameters()) for net in nets]
    for rank in range(2):
        Recorder(tmp_path, rank=rank, num_workers=2).watch(nets[rank], optimizers[rank])
    for t in range(12):
        nets[1].load_state_dict(dict(nets[0].named_buffers()), strict=False)
        for net in nets:
            net.zero_grad()
            loss_of(net).backward()
        average(lambda net: [param.grad for param in net.parameters()], nets)
        for net, optimizer in zip(nets, optimizers, strict=True):
            optimizer.step()
            if t == 9:
                torch._foreach_mul_([param.data for param in net.parameters()], 0.9)
    assert [line.split(",")[0] for line in describe(tmp_path).splitlines() if "a copy of" in line] == ["Buffers"]
    assert exit_status("check", tmp_path, "--algorithm", "DDP") == 0


@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_skipped_step_under_fsdp2(tmp_path, set_to_none, monkeypatch):
    from torch.distributed.fsdp import fully_shard

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        net = fully_shard(network(), mesh=torch.distributed.init_device_mesh("cpu", (1,)))
        Recorder(tmp_path, rank=0, num_workers=1).watch(net, optimizer := torch.optim.AdamW(net.parameters()))
        for t in range(8):
            optimizer.zero_grad(set_to_none)
            for _ in range(2):
                net(torch.ones(2, 8)).square().sum().backward()
            if t not in (3, 4):
                optimizer.step()
    finally:
        torch.distributed.destroy_process_group()
    assert all(words in describe(tmp_path) for words in ("8 steps", "skipped in steps 3 and 4"))


@pytest.mark.parametrize("cause", ["FSDP1", "ZeRO", "CUDA graph"])
def test_what_cannot_be_watched_stops_the_recording_with_one_message(tmp_path, cause, monkeypatch):
    """None of the three runs on a CPU, so these are the marks that they leave."""
    net = network()
    Recorder(tmp_path, rank=0, num_workers=1).watch(net, optimizer := torch.optim.SGD(net.parameters(), 0.1))
    usual_step(net, optimizer)
    if cause == "CUDA graph":
        monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
        monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    else:
        setattr(net[0].weight, {"FSDP1": "_fsdp_flattened", "ZeRO": "_hp_mapping"}[cause], True)
    with pytest.warns(UserWarning, match=f"job continues.*{cause}") as caught:  # noqa: PT031
        usual_step(net, optimizer)
        usual_step(net, optimizer)
    assert (len(caught), len(rank_files.load(tmp_path).ranks[0])) == (1, 1)


def test_a_step_makes_one_copy_and_reads_nothing_on_the_device(tmp_path):
    from torch.overrides import TorchFunctionMode

    calls = []

    class Counting(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            calls.append(function.__name__)
            return function(*args, **kwargs or {})

    net = network(nn.BatchNorm1d(16))
    Recorder(tmp_path, rank=0, num_workers=1).watch(net, optimizer := torch.optim.SGD(net.parameters(), 0.1))
    with_accumulation(net, optimizer)
    with Counting():
        usual_step(net, optimizer)
    assert [calls.count(name) for name in ("to", "numpy", "cpu", "item", "__bool__", "__float__")] == [1, 1, 0, 0, 0, 0]


def test_copies_that_arrive_late_give_the_same_recording(tmp_path, monkeypatch):
    rows = []
    for name in ("at once", "late"):
        local_sgd(tmp_path / name, make=lambda: network(nn.BatchNorm1d(16)), step=with_accumulation)
        assert len(rank_files.load(tmp_path / name).ranks[0]) == (17 if name == "at once" else 1)
        recorder_module._write_last_steps()
        rows.append([each.read().tobytes() for each in rank_files.load(tmp_path / name).ranks[1]])
        monkeypatch.setattr(recorder_module._Copy, "has_arrived", lambda _: False)
    assert rows[0] == rows[1]


def test_a_copy_of_the_file_watches_without_jax(tmp_path):
    code = """if True:
        import sys, torch, recorder
        net = torch.nn.Conv2d(3, 8, 3).to(memory_format=torch.channels_last)
        recorder.Recorder("run", rank=0, num_workers=1).watch(net, optimizer := torch.optim.SGD(net.parameters(), 0.1))
        net(torch.ones(1, 3, 4, 4)).sum().backward()
        optimizer.step()
        torch.save(net.weight.flatten(), "weight")
        sys.exit("jax" in sys.modules)
    """
    (tmp_path / "recorder.py").write_bytes(Path(sys.modules[Recorder.__module__].__file__).read_bytes())
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    (record,) = rank_files.load(tmp_path / "run").ranks[0]
    places = record.layout.tensors["weight"].entries
    assert record.read()[1, :32].tolist() == torch.load(tmp_path / "weight")[places].tolist()
