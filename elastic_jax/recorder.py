"""Record a training job of any framework, so that it can be checked afterwards.

This file needs only NumPy, so you can copy it into a job that does not have JAX:

    Recorder("run", rank=rank, num_workers=world_size).watch(model, optimizer)

`elastic-jax check run` then says what the workers exchange.

Each rank writes one file: lines of JSON, each followed by its rows of raw numbers. The
first line is the header. A line with `tensors` lists the sampled entries that the rows
of the later lines of its `kind` have. Checksums and times let a reader leave out what a
crash or another job has written.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import hashlib
import itertools
import json
import math
import sys
import time
import uuid
import warnings
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

_Tensors = dict[str, Any]
_Event = tuple[Callable[..., None], dict[str, Any]]
"""A method of `_Steps`, and its arguments."""
_WATCHERS: weakref.WeakValueDictionary[Path, _Watcher] = weakref.WeakValueDictionary()
_OWNERS: weakref.WeakValueDictionary[int, _Watcher] = weakref.WeakValueDictionary()
"""{the id of a module whose buffers are sampled before its forward pass: its watcher}."""
_UNFINISHED: set[_Watcher] = set()
"""The watchers whose last steps are not written yet. They must outlive their models."""
_FLATTENED = {
    "_fsdp_flattened": "FSDP1",
    "_is_flat_param": "FSDP1",
    "_hp_mapping": "DeepSpeed's ZeRO",
    "ds_id": "DeepSpeed's ZeRO",
}
"""{an attribute that a library sets on parameters: the library}. The flat parts of its ranks look like workers."""


class Recorder:
    """A recorder of one worker, or of the server of a federated job.

    Each step is appended to the worker's file at once, or as soon as it has arrived from a GPU,
    so a job that is killed keeps what it has recorded. The recorder makes no collective call. If it cannot read a
    tensor or write its file, it warns, and the job continues.

    Args:
        folder: the output folder, the same for all ranks. If an earlier job has written
            rank0.rec there, that file is renamed to rank0.rec.1.
        rank: the index of this process or worker, in [0, num_workers).
        num_workers: the number of ranks n >= 1, or of all clients.
        num_entries: the number of entries, >= 1, to sample from each tensor, or None
            for all entries. The sample is the same in all steps and ranks.

    Raises:
        ValueError: `rank` or `num_entries` is out of range.
    """

    def __init__(self, folder: str | Path, *, rank: int, num_workers: int, num_entries: int | None = 32) -> None:
        """Create the folder."""
        if not 0 <= rank < num_workers:
            raise ValueError(f"rank = {rank}; it must be in [0, num_workers = {num_workers})")
        if num_entries is not None and num_entries < 1:
            raise ValueError(f"num_entries = {num_entries}; it must be at least 1, or None for all")
        self._path = Path(folder).expanduser().absolute() / f"rank{rank}.rec"
        self._num_entries = num_entries
        self._header = {"format": 3, "rank": int(rank), "num_workers": int(num_workers), "id": uuid.uuid4().hex}
        self._layouts: dict[str, Any] = {}
        self._num_steps = 0
        self._has_file = False
        self._is_stopped = False
        with self._stop_on_error():
            self._path.parent.mkdir(parents=True, exist_ok=True)

    def watch(self, model: Any, optimizer: Any) -> Recorder:
        """Record every step of a PyTorch optimiser from now on, and return the recorder.

        Hooks sample the parameters and float buffers before and after each step, this
        rank's own gradient, the gradient that the optimiser gets, and the step sizes.
        A second call continues the recording with another model or optimiser.

        In transformers' `Trainer`, call this method from a callback's `on_train_begin`,
        which gets `model` and `optimizer`.

        An exchange may be in the loop, in a hook of the optimiser, in a wrapper, or
        around `super().step()`. If a `step` of your own both computes the update and exchanges,
        the exchange is found only if the update is that of plain SGD. Otherwise use `record_step`.

        Under FSDP2, give each process its own `rank`, and the number of processes as
        `num_workers`. Ranks with different shards count as one worker; how they reduce
        their gradients is not seen. Under FSDP1, DeepSpeed's ZeRO or the capture of a CUDA
        graph, the recording stops with a warning.

        On a GPU, each step after the first makes one copy to the host, and does not wait for it.
        The last steps are written when Python exits.

        Args:
            model: a `torch.nn.Module`, with or without DDP or FSDP2 around it.
            optimizer: the worker's own optimiser, which is DiLoCo's inner one; or a list
                of optimisers that each take a part of the step. Of a wrapper, such as
                `PostLocalSGDOptimizer`, the optimiser inside is watched.
        """
        with self._stop_on_error():
            if not hasattr(model, "named_parameters"):
                raise TypeError(f"model is a {type(model).__name__}; it must be a torch.nn.Module, or use record_step")
            _refuse_flattened(model.parameters())
            if earlier := _WATCHERS.get(self._path):
                earlier.remove_hooks()
            optimizers = optimizer if isinstance(optimizer, list | tuple) else [optimizer]
            _WATCHERS[self._path] = _Watcher(self, model, _leave_out_outer([*map(_unwrap, optimizers)], model))
        return self

    def record_step(self, before: Any, after: Any, *, step_size: float | None = None) -> None:
        """Append the worker's parameters before and after its own optimiser step.

        Whatever changes from `after` to the next `before` counts as the exchange. For a
        step that this worker skips, pass the same tree twice.

        Args:
            before: a tree of this worker's parameters, without a worker axis. It must be
                a copy if the step works in place or donates them. Arrays that are not
                of floats are left out.
            after: the same tree after the step, before any exchange.
            step_size: the step size of this step, if the description should show it.
        """
        if self._is_stopped:
            return
        with self._stop_on_error():
            tensors, rows = self._sample_trees([before, after])
            notes = {} if step_size is None else {"step_sizes": [float(step_size)]}
            self._write_step(_describe(tensors), rows, notes)

    def record_round(self, start: Any, clients: Any, sizes: Any, result: Any) -> None:
        """Append a round of a federated job. The server calls this, with `rank=0`.

        Each model is a tree of arrays, such as a `state_dict` or a list, or a
        `torch.nn.Module`. Arrays that are not of floats are left out.

        Args:
            start: the server's model before the round. It must be a copy if the server
                updates its model in place.
            clients: {client: its model after its local steps}, for the k >= 1 clients
                of this round. Clients are numbers or names. A list of models will do if
                it does not matter who took part.
            sizes: the clients' numbers of examples: {client: size}, or k numbers in the
                order of `clients`.
            result: the server's model after the round.
        """
        if self._is_stopped:
            return
        with self._stop_on_error():
            models = dict(clients) if isinstance(clients, Mapping) else dict(enumerate(clients))
            if not models:
                return
            sizes = [float(sizes[client]) for client in models] if isinstance(sizes, Mapping) else [*map(float, sizes)]
            if len(sizes) != len(models):
                raise ValueError(f"sizes has {len(sizes)} numbers; it must have one for each of {len(models)} clients")
            names = [int(client) if hasattr(client, "__index__") else str(client) for client in models]
            tensors, rows = self._sample_trees([start, result, *models.values()])
            notes = {"clients": names if isinstance(clients, Mapping) else None, "sizes": sizes}
            self._write("round", _describe(tensors), rows, notes)

    def record(self, params: Any, grads: Any = None) -> None:
        """Append the parameters before a step, and the gradients for that step.

        `check --algorithm` replays these gradients, so it also checks the optimiser.

        Args:
            params: PyTorch's named tensors, or a tree of arrays. Frozen tensors are
                left out.
            grads: the gradients that the optimiser receives, with the same names as
                `params`. Default the `.grad` of each parameter. A gradient may be None.

        Raises:
            ValueError: in the first call, the gradients cannot be found by name.
        """
        if self._is_stopped:
            return
        views: _Tensors = {}
        named_grads: _Tensors = {}
        with self._stop_on_error():
            views = dict(_flatten(params))
            if grads is None:
                views = {name: leaf for name, leaf in views.items() if getattr(leaf, "requires_grad", False)}
            named_grads = {name: leaf.grad for name, leaf in views.items()} if grads is None else dict(_flatten(grads))
        if not self._is_stopped and "grads" not in self._layouts:
            if not views:
                raise ValueError("no tensor in params requires a gradient; for other arrays, pass grads, too")
            if named_grads.keys() - views.keys():
                raise ValueError(f"grads must have the names of params: {', '.join(views)}")

        with self._stop_on_error():
            sampled_views = self._sample(views)
            sampled_grads = self._sample({name: named_grads.get(name) for name in views})
            missing = [name for name in views if name not in sampled_grads]
            rows = [_join(sampled_views.values()), _join(_fill(sampled_grads, sampled_views))]
            self._write("grads", _describe(views), rows, {"missing": missing} if missing else {})

    @contextlib.contextmanager
    def _stop_on_error(self) -> Iterator[None]:
        """Turn an error into a warning, and end the recording, whose file stays readable."""
        try:
            yield
        except Warning:  # the job has asked for warnings as errors
            raise
        except Exception as error:
            if self._is_stopped:
                return
            self._is_stopped = True
            reason = f"{type(error).__name__}: {error}"
            if "been deleted" in reason:
                reason += " A jitted step that donates its parameters needs a copy of them, as from `jnp.copy`."
            if self._has_file and not isinstance(error, OSError):  # a failed write may have left half a line
                with contextlib.suppress(OSError):
                    self._append(_as_line({"kind": "stop", "reason": reason}))
            warnings.warn(f"The recording in {self._path} stops here, and the job continues. {reason}", stacklevel=4)

    def _sample(self, tensors: _Tensors) -> _Tensors:
        """Return the sampled entries of those tensors that are not None. PyTorch's stay on their device."""
        parts = {name: _local_part(leaf)[0] for name, leaf in tensors.items() if leaf is not None}
        return {name: _gather(part, self._places(name, part.shape)) for name, part in parts.items()}

    def _sample_trees(self, trees: Sequence[Any]) -> tuple[_Tensors, list[np.ndarray]]:
        """Return the float arrays that all trees have, each in its least precise copy, and a row for each tree."""
        named = [{name: leaf for name, leaf in _flatten(tree) if _is_float(leaf)} for tree in trees]
        names = [
            name
            for name, leaf in named[0].items()
            if all(name in tree and tuple(tree[name].shape) == tuple(leaf.shape) for tree in named)
        ]
        if not names:
            found = "; ".join(dict.fromkeys(next(iter(tree), "none") for tree in named))
            raise ValueError(f"the trees must have float arrays of the same names and shapes; their first are: {found}")
        places = {name: self._places(name, _local_part(named[0][name])[0].shape) for name in names}
        rows = [np.concatenate([_take(tree[name], places[name]) for name in names]) for tree in named]
        return {name: min((tree[name] for tree in named), key=_precision) for name in names}, rows

    def _places(self, name: str, shape: Sequence[int]) -> tuple[int, ...] | None:
        return _choose_places(name, math.prod(shape), self._num_entries)

    def _write_step(self, tensors: dict[str, Any], rows: Sequence[np.ndarray], notes: dict[str, Any]) -> None:
        self._write("step", tensors, rows, {"number": self._num_steps, **notes})
        self._num_steps += 1

    def _write(self, kind: str, tensors: dict[str, Any], rows: Sequence[np.ndarray], notes: dict[str, Any]) -> None:
        """Append rows with the sampled entries of `tensors`, which `_describe` has made."""
        if self._is_stopped:
            return
        dtype = "<f8" if any(each["dtype"] == "float64" for each in tensors.values()) else "<f4"
        content = b""
        if self._layouts.get(kind) != tensors:
            listed = {name: each | {"entries": self._places(name, each["shape"])} for name, each in tensors.items()}
            content = _as_line({"kind": kind, "dtype": dtype, "tensors": listed})
            self._layouts[kind] = tensors
        numbers = np.array(rows, dtype).tobytes()
        marks = [self._fingerprint(tensors, row) for row in rows[: 1 if kind == "grads" else 2]]
        line = {"kind": kind, "rows": len(rows), "marks": marks, "crc": zlib.crc32(numbers), "time": time.time()}
        self._append(content + _as_line(line | notes) + numbers)

    def _fingerprint(self, tensors: dict[str, Any], row: np.ndarray) -> str:
        """Return a hash of the parameters, by which `check` lines up ranks, and a restart with the job before it."""
        size = sum(
            min(math.prod(each["shape"]), self._num_entries or math.inf)
            for each in tensors.values()
            if each.get("role") != "buffer"  # buffers come last
        )
        return hashlib.blake2b(row[:size].tobytes(), digest_size=8).hexdigest()

    def _append(self, content: bytes) -> None:
        if not self._has_file:
            if self._path.exists():
                self._path.rename(f"{self._path}.{1 + max(self._list_earlier_files(), default=0)}")
            with self._path.open("xb") as file:
                file.write(_as_line(self._header))
            self._has_file = True
        with self._open_own_file() as file:
            file.seek(0, 2)
            file.write(content)

    def _list_earlier_files(self) -> dict[int, Path]:
        paths = self._path.parent.glob(f"{self._path.name}.*")
        return {int(path.suffix[1:]): path for path in paths if path.suffix[1:].isdecimal()}

    def _open_own_file(self) -> BinaryIO:
        """Open the file with this recorder's header, which a later job may have renamed."""

        def candidates() -> Iterator[Path]:
            yield self._path
            yield from self._list_earlier_files().values()

        for path in candidates():
            with contextlib.suppress(FileNotFoundError):
                file = path.open("r+b")
                if file.readline() == _as_line(self._header):
                    return file
                file.close()
        raise FileNotFoundError(2, "its file has been removed", str(self._path))


class _Watcher:
    """The hooks on a PyTorch model and its optimisers.

    They only take samples, which stay on the device until the step ends. `_Steps` then reads them on the host.
    """

    def __init__(self, recorder: Recorder, model: Any, optimizers: list[Any]) -> None:
        self.recorder = recorder
        self.sample = recorder._sample
        self.model = model
        self.optimizers = optimizers
        self.torch = sys.modules["torch"]
        self.handles: list[Any] = []
        self.grad_hooks: dict[str, tuple[Any, list[Any]]] = {}
        """{name: (the parameter, the handles of its hooks)}."""
        self.pre_hooks: list[tuple[Any, int]] = []
        self.is_removed = False
        self.has_stepped = False
        self.watches_forward = False
        self.paths: dict[int, str] = {}
        """{the id of a module with float buffers: its name}."""
        self.events: list[_Event] = []
        self.copies: deque[_Copy] = deque()
        self.begin_step()
        self.list_tensors()
        self.steps = _Steps(recorder, len(optimizers), _join(self.sample(self.buffers).values()))

        for optimizer in optimizers:
            before, after, inner = (
                self.torch.compiler.disable(self.guard(hook)) for hook in (self.enter, self.leave, self.enter_inherited)
            )
            pre_hook, post_hook = optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after)
            self.handles += [pre_hook, post_hook, optimizer.register_state_dict_pre_hook(self.guard(self.mark_save))]
            # Other hooks may exchange, as torchft's do, so ours must be the closest to the step.
            post_hook.hooks_dict_ref().move_to_end(post_hook.id, last=False)
            self.pre_hooks.append((pre_hook.hooks_dict_ref(), pre_hook.id))
            _hook_inherited_step(optimizer, inner, after)

    def guard(self, hook: Callable[..., None]) -> Callable[..., None]:
        """Return a hook that neither raises nor changes what PyTorch passes on."""

        def guarded(*args: Any) -> None:
            if not (self.is_removed or self.recorder._is_stopped):
                with self.recorder._stop_on_error():
                    if self.torch.cuda.is_initialized() and self.torch.cuda.is_current_stream_capturing():
                        raise RuntimeError("a CUDA graph is being captured, and its replays call no hooks")
                    hook(*args)

        return self.torch.utils.hooks.unserializable_hook(guarded)

    def remove_hooks(self) -> None:
        self.finish()
        self.is_removed = True
        for handle in itertools.chain(self.handles, *(handles for _, handles in self.grad_hooks.values())):
            handle.remove()

    def begin_step(self) -> None:
        self.with_grads: dict[str, None] = {}
        """The parameters whose gradients backward has computed, in that order."""
        self.last_shard: tuple[str, Any, int] | None = None
        """Under FSDP2, the first parameter with a gradient, a weak reference to that, and its version."""
        self.entered: set[int] = set()
        self.left: set[int] = set()
        self.has_closure = False

    def note(self, handler: Callable[..., None], **arguments: Any) -> None:
        """Have a method of `_Steps` called with these arguments, once their samples are on the host."""
        self.events.append((handler, arguments))

    def send(self, *, waits: bool) -> None:
        """Start the copy of the samples so far, and pass on those that have arrived."""
        self.copies.append(_Copy(self.events))
        self.events = []
        while self.copies and (waits or self.copies[0].has_arrived()):
            for handler, arguments in self.copies.popleft().read():
                handler(self.steps, **arguments)
        (_UNFINISHED.add if self.copies else _UNFINISHED.discard)(self)
        if self.steps.have_changed_buffers:
            self.watch_forward()

    def finish(self) -> None:
        self.guard(lambda: self.send(waits=True))()

    def list_tensors(self) -> None:
        """Find the tensors again, since a job may replace, add or unfreeze some at any time."""
        self.params = {name: each for name, each in self.model.named_parameters() if _is_float(each)}
        self.buffers = {name: each for name, each in self.model.named_buffers() if _is_float(each)}
        names = {id(param): name for name, param in self.params.items()}
        self.held: dict[int, _Tensors] = {}
        for number, optimizer in enumerate(self.optimizers):
            listed = enumerate(param for param in _list_params(optimizer) if _is_float(param))
            held = {names.get(id(param), f"optimizer{number}/{place}"): param for place, param in listed}
            self.held[id(optimizer)] = held
            self.params |= held
        _refuse_flattened(self.params.values())

        for name, param in self.params.items():
            hooked, handles = self.grad_hooks.get(name, (None, []))
            if hooked is not param and param.is_leaf and not param.is_inference():
                for handle in handles:
                    handle.remove()
                is_trained = param.requires_grad  # PyTorch takes no hook on a frozen tensor, but keeps one
                handles = [param.requires_grad_().register_hook(self.guard(functools.partial(self.see_grad, name)))]
                if hasattr(param, "device_mesh"):
                    see_shard = self.guard(functools.partial(self.see_shard, name))
                    handles.append(param.register_post_accumulate_grad_hook(see_shard))
                self.grad_hooks[name] = (param.requires_grad_(is_trained), handles)

        held_names = {name for params in self.held.values() for name in params}
        roles = dict.fromkeys(self.params.keys() - held_names, "unheld") | dict.fromkeys(self.buffers, "buffer")
        described = _describe(self.params | self.buffers)
        tensors = {name: each | {"role": roles[name]} if name in roles else each for name, each in described.items()}
        self.note(_Steps.set_tensors, tensors=tensors)

    def see_grad(self, name: str, grad: Any) -> None:
        """Sample a gradient as backward computes it, and `.grad` before that is added. DDP averages `.grad` later."""
        if grad is None:
            return
        kept = self.grad_hooks[name][0].grad
        if name in self.with_grads and kept is None and not self.entered:
            self.with_grads = {}
        is_first = name == next(iter(self.with_grads), name)
        self.with_grads[name] = None
        values = self.sample(self.params | self.buffers) if is_first else {}
        self.note(
            _Steps.see_grad, name=name, grad=self.sample({name: grad}), kept=self.sample({name: kept}), values=values
        )
        if is_first:
            for hooks, key in self.pre_hooks:
                hooks.move_to_end(key)
            self.sample_after_backward()
        self.has_closure = bool(self.entered - self.left)

    def see_shard(self, name: str, param: Any) -> None:
        """Note a backward pass under FSDP2, which sets `.grad` itself, and does not call `see_grad`."""
        first, last_grad, version = self.last_shard or (name, None, 0)
        if self.with_grads or name != first:
            return
        # FSDP2 accumulates into the local tensor, so only the job changes the version of the whole.
        is_cleared = last_grad is not None and (last_grad() is not param.grad or version != param.grad._version)
        self.note(_Steps.begin_backward, is_cleared=is_cleared, values=self.sample(self.params | self.buffers))
        self.last_shard = name, weakref.ref(param.grad), param.grad._version
        self.sample_after_backward()

    def sample_after_backward(self) -> None:
        """Sample `.grad` before the job clips or unscales it. DDP's own callback runs between our two."""

        def sample() -> None:
            # Only an overflow tells a skipped first step from a trial, so until then all entries are read.
            grads = (each.grad for each in self.params.values() if each.grad is not None and not self.has_stepped)
            has_overflowed = not all(_local_part(grad)[0].to_dense().isfinite().all() for grad in grads)
            self.note(_Steps.end_backward, grads=self.sample_grads(self.params), has_overflowed=has_overflowed)

        with contextlib.suppress(AttributeError, RuntimeError):  # PyTorch does not promise this function
            queue = self.torch.autograd.Variable._execution_engine.queue_callback
            queue(self.guard(lambda: queue(self.guard(sample))))

    def sample_grads(self, params: _Tensors) -> _Tensors:
        return self.sample({name: param.grad for name, param in params.items()})

    def sample_scaler(self, optimizer: Any) -> _Tensors:
        """Return what a `GradScaler` hands to a fused optimiser, which unscales and skips by itself."""
        return self.sample({name: getattr(optimizer, name, None) for name in ("grad_scale", "found_inf")})

    def enter(self, optimizer: Any, *_: Any, is_inherited: bool = False) -> None:
        if id(optimizer) in self.left:  # another optimiser has left this step out
            self.begin_step()
        if not self.entered:
            self.list_tensors()
        if not self.has_stepped:
            custom = None if is_inherited else _name_custom(optimizer)
            self.note(_Steps.see_optimizer, key=id(optimizer), prior_steps=_count_steps(optimizer), custom=custom)
        self.note(
            _Steps.enter,
            key=id(optimizer),
            values=self.sample(self.params | self.buffers),
            grads=self.sample_grads(self.held[id(optimizer)]),
            held=[*self.held[id(optimizer)]],
            scaler=self.sample_scaler(optimizer),
        )
        self.entered.add(id(optimizer))

    def enter_inherited(self, optimizer: Any) -> None:
        self.enter(optimizer, is_inherited=True)

    def leave(self, optimizer: Any, *_: Any) -> None:
        if id(optimizer) not in self.entered - self.left:  # the step of a subclass, around the one that was recorded
            return
        held = self.held[id(optimizer)]
        rates = (group["lr"] for group in optimizer.param_groups if group.get("lr") is not None)
        self.note(
            _Steps.leave,
            key=id(optimizer),
            values=self.sample(held | self.buffers),
            grads=self.sample_grads(held) if self.has_closure else {},
            step_sizes={place: _gather(rate, None) for place, rate in enumerate(rates)},
        )
        self.left.add(id(optimizer))
        if len(self.left) == len(self.optimizers):
            self.begin_step()
        self.send(waits=not self.has_stepped)  # the first step says whether to watch the next forward pass
        self.has_stepped |= not self.left

    def watch_forward(self) -> None:
        """Sample buffers before the forward pass changes them, as batch normalisation does."""
        if not self.watches_forward:
            self.watches_forward = True
            _add_forward_hook()
            for path, module in self.model.named_modules():
                if any(map(_is_float, module.buffers(recurse=False))):
                    self.paths[id(module)] = path
                    _OWNERS[id(module)] = self

    def see_forward(self, module: Any) -> None:
        own = module.named_buffers(self.paths[id(module)], recurse=False)
        self.note(_Steps.see_forward, buffers=self.sample({name: each for name, each in own if name in self.buffers}))

    def mark_save(self, _: Any) -> None:
        """Note the parameters of a checkpoint, from which a later job may restart."""
        self.send(waits=True)
        if self.recorder._has_file:
            mark = self.recorder._fingerprint(_describe(self.params), _join(self.sample(self.params).values()))
            self.recorder._append(_as_line({"kind": "checkpoint", "mark": mark}))


class _Copy:
    """Events whose samples are on their way to the host, in one copy from each device."""

    def __init__(self, events: list[_Event]) -> None:
        torch = sys.modules["torch"]
        self.events = events
        places: dict[Any, list[tuple[_Tensors, Any]]] = {}
        for samples in (value for _, arguments in events for value in arguments.values() if isinstance(value, dict)):
            for name in (name for name, sample in samples.items() if hasattr(sample, "detach")):
                places.setdefault(samples[name].device, []).append((samples, name))
        self.vectors, self.signals = [], []
        for device, listed in places.items():
            vector = torch.cat([samples[name] for samples, name in listed])
            self.vectors.append((vector.to("cpu", non_blocking=vector.is_cuda), listed))
            self.signals += [torch.cuda.current_stream(device).record_event()] if vector.is_cuda else []

    def has_arrived(self) -> bool:
        return all(signal.query() for signal in self.signals)

    def read(self) -> list[_Event]:
        """Return the events with NumPy's arrays in place of the samples, in float32 unless they are wider."""
        for signal in self.signals:
            signal.synchronize()
        for vector, listed in self.vectors:
            numbers, start = vector.double().numpy(), 0
            for samples, name in listed:
                size, dtype = len(samples[name]), np.float64 if samples[name].itemsize == 8 else np.float32
                samples[name], start = numbers[start : start + size].astype(dtype), start + size
        return self.events


class _Steps:
    """Turns what the hooks have sampled into the records of steps."""

    def __init__(self, recorder: Recorder, num_optimizers: int, buffers: np.ndarray) -> None:
        self.recorder = recorder
        self.num_optimizers = num_optimizers
        self.tensors: dict[str, Any] = {}
        self.first_notes: dict[str, Any] = {}
        self.custom: dict[int, str | None] = {}
        self.last_params, self.last_buffers = np.empty(0), buffers
        self.have_changed_buffers = False
        self.begin_step()

    def begin_step(self) -> None:
        self.before: _Tensors = {}
        self.after: _Tensors = {}
        self.applied: _Tensors = {}
        self.own: _Tensors = {}
        self.before_forward: _Tensors = {}
        self.since_backward: _Tensors = {}
        """The buffers before the first forward pass since the last backward pass."""
        self.before_backward: _Tensors = {}
        self.after_backward: _Tensors = {}
        self.leftovers: _Tensors = {}
        """The values of `.grad` when the step's first backward pass began."""
        self.step_sizes: list[float] = []
        self.entered: set[int] = set()
        self.left: set[int] = set()
        self.has_overflowed = False
        self.stepped_tensors = self.tensors

    def set_tensors(self, tensors: dict[str, Any]) -> None:
        self.tensors = tensors

    def see_optimizer(self, key: int, prior_steps: int | None, custom: str | None) -> None:
        self.custom[key] = custom
        self.first_notes.setdefault("prior_steps", prior_steps)
        self.first_notes["optimizer"] = next(filter(None, self.custom.values()), None)

    def see_forward(self, buffers: _Tensors) -> None:
        self.before_forward = buffers | self.before_forward
        self.since_backward = buffers | self.since_backward

    def see_grad(self, name: str, grad: _Tensors, kept: _Tensors, values: _Tensors) -> None:
        """Add a gradient to this rank's own. `kept` has `.grad`, and `values` all tensors if a pass begins."""
        is_zeroed = bool(values and kept) and name in self.own and not kept[name].any() and self.own[name].any()
        is_cleared = bool(is_zeroed) or (name in self.own and not kept)
        if values:
            self.begin_backward(is_cleared=is_cleared, values=values)
        if name not in self.own:
            self.leftovers |= kept
        earlier = None if is_cleared else self.own.get(name)
        with np.errstate(all="ignore"):
            self.own[name] = grad[name] if earlier is None else earlier + grad[name]

    def begin_backward(self, *, is_cleared: bool, values: _Tensors) -> None:
        if is_cleared and self.before_backward and not self.entered:
            self.write_skipped_step()
        self.before_backward = self.before_backward or values
        self.since_backward = {}

    def end_backward(self, grads: _Tensors, *, has_overflowed: bool) -> None:
        self.after_backward, self.has_overflowed = grads, has_overflowed

    def enter(self, key: int, values: _Tensors, grads: _Tensors, held: list[str], scaler: _Tensors) -> None:
        if np.any(scaler.get("found_inf", 0)):  # as if the scaler had not called the step
            self.has_overflowed = True
            return
        if key in self.left:  # another optimiser has left this step out
            self.write_step()
        if self.entered:
            self.before |= {name: values[name] for name in held}
        else:
            self.before, self.stepped_tensors = values, self.tensors
        self.applied |= {name: grad / scaler.get("grad_scale", 1) for name, grad in grads.items()}
        self.entered.add(key)

    def leave(self, key: int, values: _Tensors, grads: _Tensors, step_sizes: dict[int, np.ndarray]) -> None:
        if key in self.entered:
            self.after |= values
            self.applied |= grads
            self.step_sizes += [size.item() for size in step_sizes.values()]
            self.left.add(key)
            if len(self.left) == self.num_optimizers:
                self.write_step()

    def write_step(self) -> None:
        tensors = self.stepped_tensors
        buffer_names = [name for name, each in tensors.items() if each.get("role") == "buffer"]
        before = self.before | {name: each for name, each in self.before_forward.items() if name in self.before}
        after = self.before | self.after
        rows = [_join(before.values()), _join(after.values()), _join(_fill(self.applied, before))]
        notes: dict[str, Any] = {"step_sizes": self.step_sizes, **self.first_notes}
        if self.own:
            leftovers = self.find_leftovers()
            with np.errstate(all="ignore"):
                rows.append(_join(_fill(self.own, before)) + _join(_fill(leftovers, before)))
            reduced = _join(_fill({name: self.after_backward.get(name) for name in self.applied}, before))
            notes["rescaled_by"] = _find_factor(reduced, rows[2])
            if self.after_backward and notes["rescaled_by"] is None and not _are_equal(reduced, rows[3]):
                rows.append(reduced)  # backward has exchanged the gradients, and the job has changed them since
            notes["has_leftover"] = bool(leftovers)
            names = (name for name, each in tensors.items() if each.get("role") != "buffer")
            earlier = _join(self.before_backward.get(name, before[name]) for name in names)
            is_unmixed = _are_equal(earlier, self.last_params)
            notes["moves_after_backward"] = is_unmixed and not _are_equal(earlier, rows[0][: len(earlier)])

        buffers = _join(after[name] for name in buffer_names)
        if not _are_equal(buffers, self.last_buffers):
            notes["misses_forward"] = not self.before_forward
            self.have_changed_buffers = True
        self.last_params, self.last_buffers = rows[1][: len(rows[1]) - len(buffers)], buffers
        self.first_notes = {}
        self.begin_step()
        self.recorder._write_step(tensors, rows, notes)

    def find_leftovers(self) -> _Tensors:
        """Return the old gradients to which the backward pass has added. `torch.autograd.grad` adds to none."""
        old = {name: each for name, each in self.leftovers.items() if name in self.applied}
        row = _join(old.values())
        is_added_to = row.any() and not _are_equal(row, _join(_fill(self.after_backward, old)))
        return old if is_added_to else {}

    def write_skipped_step(self) -> None:
        """Record a backward pass whose gradients were cleared without a step, as by a `GradScaler`."""
        rows = [_join((self.before_backward | self.before_forward).values()), _join(self.before_backward.values())]
        notes = {"is_skipped": True, "has_overflowed": self.has_overflowed}
        tensors, of_next_step = self.stepped_tensors or self.tensors, self.since_backward
        self.begin_step()
        self.before_forward = of_next_step
        self.recorder._write_step(tensors, rows, notes)


@atexit.register
def _write_last_steps() -> None:
    for watcher in [*_UNFINISHED]:
        watcher.finish()


def _refuse_flattened(params: Iterable[Any]) -> None:
    marks = (mark for param in params for mark in vars(param) if mark in _FLATTENED)
    if mark := next(marks, None):
        raise TypeError(f"the model is under {_FLATTENED[mark]}, whose flat parts cannot be watched; DDP and FSDP2 can")


@functools.cache
def _add_forward_hook() -> None:
    """Add one hook for all modules, for good.

    A hook on the model would break `torch.save(model)` and `torch.jit.script`, and one that goes away `torch.compile`.
    """
    torch = sys.modules["torch"]

    def hook(module: Any, _: Any) -> None:
        if not torch.compiler.is_compiling() and (watcher := _OWNERS.get(id(module))) and module.training:
            watcher.guard(watcher.see_forward)(module)

    torch.nn.modules.module.register_module_forward_pre_hook(hook)


def _list_params(optimizer: Any) -> list[Any]:
    return [param for group in getattr(optimizer, "param_groups", ()) for param in group["params"]]


def _unwrap(optimizer: Any, wrappers: tuple[Any, ...] = ()) -> Any:
    """Return the innermost optimiser that still has all parameters. The one inside ZeRO has only a part of them."""
    wanted = set(map(id, _list_params(optimizer)))
    attributes = sorted(getattr(optimizer, "__dict__", {}).items(), key=lambda item: "outer" in item[0])
    for _, value in attributes:
        is_optimizer = hasattr(value, "param_groups") and hasattr(value, "step")
        if is_optimizer and value not in (optimizer, *wrappers) and wanted <= set(map(id, _list_params(value))):
            return _unwrap(value, (optimizer, *wrappers))
    if not hasattr(optimizer, "register_step_pre_hook"):
        raise TypeError(f"optimizer is a {type(optimizer).__name__}; it must be a torch.optim.Optimizer, or wrap one")
    return optimizer


def _leave_out_outer(optimizers: list[Any], model: Any) -> list[Any]:
    """Return the first optimiser, and those that have further parameters of the model."""
    kept: list[Any] = []
    unheld = set(map(id, model.parameters()))
    for optimizer in optimizers:
        if not kept or unheld & set(map(id, _list_params(optimizer))):
            kept.append(optimizer)
        unheld -= set(map(id, _list_params(optimizer)))
    if len(kept) < len(optimizers):
        warnings.warn("An optimiser without parameters of its own, such as an outer one, is not watched.", stacklevel=3)
    return kept


def _name_custom(optimizer: Any) -> str | None:
    """Return the name of an optimiser whose step is not PyTorch's, and so may contain an exchange."""
    return None if type(optimizer).step.__module__.startswith("torch.") else type(optimizer).__name__


def _hook_inherited_step(optimizer: Any, before: Callable[..., None], after: Callable[..., None]) -> None:
    """Call the hooks around `super().step()` too, since a subclass may exchange before or after that call."""
    parent: Any = next((each for each in type(optimizer).__mro__ if each.__module__.startswith("torch.optim.")), None)
    if not _name_custom(optimizer) or parent is None or parent.__name__ == "Optimizer":
        return
    optimizer._recorder_hooks = (before, after)
    if getattr(inherited := parent.step, "calls_recorder_hooks", False):
        return

    @functools.wraps(inherited)
    def step(self: Any, *args: Any, **kwargs: Any) -> Any:
        hooks = getattr(self, "_recorder_hooks", ())
        for hook in hooks[:1]:
            hook(self)
        result = inherited(self, *args, **kwargs)
        for hook in hooks[1:]:
            hook(self)
        return result

    step.calls_recorder_hooks = True  # type: ignore[attr-defined]
    parent.step = step


def _count_steps(optimizer: Any) -> int | None:
    """Return the number of steps that an optimiser has taken, or None if it has a state without a count."""
    states = [state for state in optimizer.state.values() if isinstance(state, Mapping) and state]
    return max((int(state["step"]) for state in states if "step" in state), default=None if states else 0)


def _find_factor(old: np.ndarray, new: np.ndarray) -> float | None:
    """Return c if new = c old, within the rounding of half precision."""
    with np.errstate(all="ignore"):
        factor = old @ new / (old @ old)
        return float(factor) if np.linalg.norm(new - factor * old) < 0.01 * np.linalg.norm(new) else None


def _are_equal(first: np.ndarray, second: np.ndarray) -> bool:
    return np.array_equal(first, second, equal_nan=True)


def _as_line(content: dict[str, Any]) -> bytes:
    return json.dumps(content, separators=(",", ":")).encode() + b"\n"


def _flatten(tree: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if hasattr(tree, "shape"):
        yield path or "params", tree
        return
    if tree is None or isinstance(tree, str | bytes | int | float):
        return
    if hasattr(tree, "named_parameters"):
        tree = itertools.chain(tree.named_parameters(), tree.named_buffers())
    if not isinstance(tree, Iterable):  # a node of JAX, such as a dataclass
        leaves = sys.modules["jax"].tree.leaves_with_path(tree) if "jax" in sys.modules else []
        yield from ((path + "".join(map(str, keys)), leaf) for keys, leaf in leaves if hasattr(leaf, "shape"))
        return
    parts = list(tree.items() if isinstance(tree, Mapping) else tree)
    is_named = isinstance(tree, Mapping) or all(
        isinstance(part, tuple) and len(part) == 2 and type(part[0]) is str for part in parts
    )
    for name, part in parts if is_named else enumerate(parts):
        yield from _flatten(part, f"{path}/{name}" if path else str(name))


_PRECISIONS = ("bfloat16", "float16", "float32", "float64")


def _name_dtype(leaf: Any) -> str:
    return str(getattr(leaf.dtype, "name", leaf.dtype)).rpartition(".")[2]


def _precision(leaf: Any) -> int:
    return _PRECISIONS.index(_name_dtype(leaf))


def _is_float(leaf: Any) -> bool:
    """Return whether a tensor has floats of at least 16 bits. Those of a lazy or an offloaded module have none."""
    is_empty = getattr(leaf, "is_meta", False) or type(leaf).__name__.startswith("Uninitialized")
    return not is_empty and _name_dtype(leaf) in _PRECISIONS


def _describe(tensors: _Tensors) -> dict[str, Any]:
    """Return the shape and dtype of each tensor's local part, and which shard that is."""
    parts = {name: _local_part(leaf) for name, leaf in tensors.items()}
    return {
        name: {"shape": list(part.shape), "dtype": _name_dtype(part), **({"shard": shard} if shard else {})}
        for name, (part, shard) in parts.items()
    }


def _local_part(leaf: Any) -> tuple[Any, list[int]]:
    """Return what this process holds of a tensor, and the place of that shard; no place if it is the whole tensor."""
    if hasattr(leaf, "device_mesh"):  # a DTensor
        mesh = leaf.device_mesh
        axes = [axis for axis, how in enumerate(leaf.placements) if not how.is_replicate() and mesh.size(axis) > 1]
        return leaf.detach().to_local(), [mesh.get_coordinate()[axis] for axis in axes]
    if not getattr(leaf, "is_fully_addressable", True):  # an array of JAX on several processes
        distinct = {str(shard.index): shard for shard in leaf.addressable_shards}
        if sum(shard.data.size for shard in distinct.values()) < leaf.size:
            first = leaf.addressable_shards[0]
            return first.data, [span.start or 0 for span in first.index]
    return leaf, []


@functools.cache
def _choose_places(name: str, size: int, num_entries: int | None) -> tuple[int, ...] | None:
    if num_entries is None or size <= num_entries:
        return None
    random = np.random.default_rng(zlib.crc32(name.encode()))
    return tuple(sorted(random.choice(size, num_entries, replace=False).tolist()))


@functools.cache
def _index_on(device: Any, places: tuple[int, ...]) -> Any:
    return sys.modules["torch"].tensor(places, device=device)


def _gather(leaf: Any, places: tuple[int, ...] | None) -> Any:
    """Return a copy of the entries at the flat indices `places`. Only these entries leave the accelerator."""
    if hasattr(leaf, "detach"):
        dense = leaf.detach().to_dense()
        return dense.flatten().clone() if places is None else _index(dense, places)
    if hasattr(leaf, "addressable_shards"):
        return _gather_from_shards(leaf, places)
    flat = np.asarray(leaf).flat
    return np.array(flat[:] if places is None else flat[list(places)], np.float64)


def _index(tensor: Any, places: tuple[int, ...]) -> Any:
    index = _index_on(tensor.device, places)
    return tensor.view(-1)[index] if tensor.is_contiguous() else tensor.take(index)  # `reshape` would copy all of it


def _gather_from_shards(leaf: Any, places: tuple[int, ...] | None) -> np.ndarray:
    """Read each entry of a JAX array from a device that has it, since indexing a split array may communicate."""
    flat = np.arange(leaf.size) if places is None else np.array(places)
    positions = np.array(np.unravel_index(flat, leaf.shape or (1,)))
    sample = np.empty(len(flat))
    for shard in {str(shard.index): shard for shard in leaf.addressable_shards}.values():
        shape = shard.data.shape or (1,)
        local = positions - np.array([span.start or 0 for span in shard.index] or [0])[:, None]
        is_here = np.all((local >= 0) & (local < np.array(shape)[:, None]), axis=0)
        if is_here.any():
            data = np.asarray(shard.data) if shard.device.platform == "cpu" else shard.data
            sample[is_here] = _index_one_device(data, np.ravel_multi_index(local[:, is_here], shape))
    return sample


def _index_one_device(data: Any, places: np.ndarray) -> np.ndarray:
    try:
        return np.asarray(data.reshape(-1)[places])
    except ValueError:  # within `jax.set_mesh`, JAX computes on no other devices than the mesh's
        return np.asarray(data).reshape(-1)[places]


def _fill(samples: _Tensors, like: _Tensors) -> list[Any]:
    """Return the samples in the order of `like`, with zeros for those that are missing."""
    return [np.zeros(len(each)) if samples.get(name) is None else samples[name] for name, each in like.items()]


def _join(samples: Iterable[Any]) -> np.ndarray:
    """Return the samples as one vector in float64. PyTorch's leave their device together."""
    parts = list(samples)
    on_device = [part for part in parts if hasattr(part, "detach")]
    if on_device:
        joined = sys.modules["torch"].cat([part.to(on_device[0].device) for part in on_device]).cpu().double().numpy()
        if len(on_device) == len(parts):
            return np.asarray(joined)
        pieces = iter(np.split(joined, np.cumsum([len(part) for part in on_device])))
        parts = [next(pieces) if hasattr(part, "detach") else part for part in parts]
    return np.concatenate([np.empty(0), *parts])


def _take(leaf: Any, places: Sequence[int] | None) -> np.ndarray:
    """Return the entries of one tensor at the flat indices `places`, in float64."""
    return _join([_gather(_local_part(leaf)[0], None if places is None else tuple(places))])
