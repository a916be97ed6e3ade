"""A stand-in for a CUDA GPU: tensors say ``cuda:0`` down to PyTorch's dispatcher, and hold their numbers on the CPU.

PyTorch's own autocast for CUDA, its gradient scaler, autograd and Accelerate's branches for CUDA all run. The stand-in
refuses what CUDA refuses (mixed devices, ``.numpy()``, generators of the CPU), and counts waits for the GPU, copied
bytes and launches: see `counting`. It has streams and events, and cannot capture graphs. It computes all work at once,
but a copy that does not block is only finished when the host waits: see `_Copies`.
It says nothing about speed, races between streams, or the kernels of cuDNN, cuBLAS, NCCL and Triton.

It needs Linux and a CUDA build of PyTorch, and it changes the process for good: see ``on_cuda.py``.
"""

import collections
import contextlib
import ctypes
import dataclasses
import importlib
import math
import sys
import threading
import time
import types
import weakref
from pathlib import Path

import torch
import torch._dynamo
import torch._inductor.config  # these ask the driver when they are imported
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes, return_and_correct_aliasing
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only
from torch.utils.data import dataloader

aten = torch.ops.aten
CUDA, CPU = torch.device("cuda", 0), torch.device("cpu")

WAITS = collections.Counter()
"""Where in medvid the host has waited for the GPU, and how often. A copy from memory that is not pinned counts too."""

LATE_WAITS = collections.Counter()
"""Where the host has waited for an event with later work in the queue, so that the GPU stayed busy."""

SENT, RETURNED = collections.Counter(), collections.Counter()
"""How many bytes each line of medvid has copied to the GPU, and back."""

LAUNCHES = collections.Counter()
"""How often each operator has computed on the GPU. Views, allocations and copies to or from the host do not count."""

PRODUCTS = set()
"""How convolutions and matrix products were computed: their type, TF32 in matrix products, cuDNN's autotuner."""

_PINNED = weakref.WeakSet()
_ANY_DEVICES = {"copy_", "_to_copy", "_has_compatible_shallow_copy_type"}
_INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
_READING = {"_local_scalar_dense", "is_nonzero", "equal", "allclose", "_linalg_check_errors"}
_SIZED_BY_VALUES = {"nonzero", "masked_select", "_unique2", "unique_dim", "unique_consecutive", "bincount"}
_WITHOUT_KERNEL = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "_unsafe_view", "set_"}
_PRODUCTS = {"convolution", "mm", "addmm", "bmm"}
_WIDENED = {"convolution", "convolution_backward", "avg_pool3d", "avg_pool3d_backward"}
"""Unlike CUDA, the CPU cannot pool in 3-D in half precision. And in bfloat16, its gradient of a 3-D convolution over
two frames holds uninitialised memory."""


@dataclasses.dataclass
class Counts:
    """What a block of code has added to the counters of the same names."""

    waits: collections.Counter
    late_waits: collections.Counter
    sent: collections.Counter
    returned: collections.Counter
    launches: collections.Counter


@contextlib.contextmanager
def counting():
    """Yield `Counts`, which are filled in when the block ends. Blocks may be nested."""
    counters = WAITS, LATE_WAITS, SENT, RETURNED, LAUNCHES
    before = [counter.copy() for counter in counters]
    added = [collections.Counter() for _ in counters]
    try:
        yield Counts(*added)
    finally:
        for difference, counter, earlier in zip(added, counters, before, strict=True):
            difference.update(counter - earlier)


class _Copies:
    """The copies between pinned memory and the GPU that the host has not waited for.

    Until it has, the target of a copy to the host holds nonsense, and the source of a copy to the GPU must not change.
    """

    NONSENSE = 123

    def __init__(self):
        self.started, self._unfinished, self._lock = 0, collections.deque(), threading.RLock()

    def start(self, pinned, to_gpu):
        with self._lock, _disable_current_modes(), torch.inference_mode():
            self._unfinished.append((self.started, pinned, pinned.clone(), to_gpu, _caller()))
            self.started += 1
            if not to_gpu:
                pinned.data.fill_(self.NONSENSE)

    def finish(self, count=math.inf):
        """Finish the first ``count`` of all copies ever started."""
        with self._lock, _disable_current_modes(), torch.inference_mode():
            while self._unfinished and self._unfinished[0][0] < count:
                _, pinned, values, to_gpu, caller = self._unfinished.popleft()
                if not to_gpu:
                    pinned.data.copy_(values)
                elif not torch.allclose(pinned, values, rtol=0, atol=0, equal_nan=True):
                    raise AssertionError(f"{caller}: pinned memory was changed before its copy to the GPU had finished")


_COPIES = _Copies()


class OnCuda(Tensor):
    """A tensor on the stand-in; ``held`` has its numbers."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, held):
        layout = {"strides": held.stride(), "storage_offset": held.storage_offset(), "dtype": held.dtype}
        with torch.inference_mode(held.is_inference()):
            made = Tensor._make_wrapper_subclass(cls, held.shape, device=CUDA, **layout)
        made.held = held
        return made

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        return _run(operation, args, kwargs or {})

    def __repr__(self):
        return f"OnCuda({self.held!r})"

    def __format__(self, spec):
        return repr(self) if self.ndim else format(self.item(), spec)

    def __deepcopy__(self, memo):
        made = self.detach().clone()
        memo[id(self)] = torch.nn.Parameter(made, self.requires_grad) if isinstance(self, torch.nn.Parameter) else made
        return memo[id(self)]

    def record_stream(self, stream):
        pass

    def tolist(self):
        return self.detach().cpu().tolist()

    def numpy(self, *, force=False):
        if not force:
            raise TypeError("can't convert cuda:0 device type tensor to numpy. Use Tensor.cpu() first.")
        return self.detach().cpu().numpy()


def _run(operation, args, kwargs):
    """Compute an operation of the dispatcher."""
    name, leaves = operation.overloadpacket.__name__, tree_leaves((args, kwargs))
    from_gpu = any(isinstance(each, OnCuda) for each in leaves)
    to_gpu = from_gpu if kwargs.get("device") is None else kwargs["device"].type == "cuda"
    if not from_gpu and not to_gpu:
        return (
            _pin(operation(*args, **kwargs | {"pin_memory": False}))
            if kwargs.get("pin_memory")
            else operation(*args, **kwargs)
        )
    if torch._C._dispatch_has_kernel_for_dispatch_key(operation.name(), "CompositeImplicitAutograd"):
        with _Operations():  # in inference mode, these arrive whole
            return operation.decompose(*args, **kwargs)
    _refuse_mixed(operation, name, args, leaves, from_gpu, to_gpu)
    _refuse_without_kernel(operation, name, args)
    if waits := _waits(name, args, kwargs, from_gpu, to_gpu):
        _wait(name)
    if name in _PRODUCTS:
        PRODUCTS.add((str(args[0].dtype), torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.benchmark))
    with torch._C._DisableAutocast():
        found = _on_cpu(
            operation,
            name,
            *tree_map(_held, (args, kwargs | {"pin_memory": False} if kwargs.get("pin_memory") else kwargs)),
        )
    _count_work(operation, name, args, found, from_gpu, to_gpu)
    if name == "_to_copy" and from_gpu != to_gpu and not waits:
        _COPIES.start(args[0] if to_gpu else _pin(found), to_gpu)
    if name == "copy_":
        if not waits and any(map(_on_host, args[:2])):
            _COPIES.start(args[0] if _on_host(args[0]) else args[1], to_gpu=_on_host(args[1]))
        return args[0]
    if not to_gpu:
        return found
    if operation._schema.is_mutable and not operation._schema.returns:
        return None
    found = tree_map(lambda each: OnCuda(each) if isinstance(each, Tensor) else each, found)
    return return_and_correct_aliasing(operation, args, kwargs, found) if from_gpu else found


def _held(value):
    if isinstance(value, OnCuda):
        return value.held
    return CPU if isinstance(value, torch.device) and value.type == "cuda" else value


def _on_host(value):
    return isinstance(value, Tensor) and not isinstance(value, OnCuda)


def _refuse_mixed(operation, name, args, leaves, from_gpu, to_gpu):
    """Raise what CUDA raises. It takes scalars and indices from the host, and nothing else."""
    if name in _INDEXING and _on_host(args[0]):
        raise RuntimeError("indices should be either on cpu or on the same device as the indexed tensor (cpu)")
    strays = [each for each in (args[2:3] if name in _INDEXING else leaves) if _on_host(each) and each.ndim]
    written = operation._schema.is_mutable and _on_host(args[0])
    joined = name in ("stack", "cat") and any(map(_on_host, args[0]))
    if from_gpu and (strays or written or joined) and name not in _ANY_DEVICES:
        raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu in {operation}")
    if to_gpu and any(isinstance(each, torch.Generator) for each in leaves):
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")


def _refuse_without_kernel(operation, name, args):
    """Raise for an operation that only the CPU can compute."""
    keys = ("CUDA", "CompositeExplicitAutograd", "CompositeExplicitAutogradNonFunctional")
    if not any(torch._C._dispatch_has_kernel_for_dispatch_key(operation.name(), key) for key in keys):
        raise NotImplementedError(f"Could not run '{operation}' with arguments from the 'CUDA' backend.")
    if name in _PRODUCTS and not (args[0].is_floating_point() or args[0].is_complex()):
        raise NotImplementedError(f'"{name}_cuda" not implemented for {args[0].dtype}')


def _waits(name, args, kwargs, from_gpu, to_gpu):
    """Whether CUDA would let the host wait."""
    if name in _INDEXING:
        return any(each is not None and (each.dtype == torch.bool or _on_host(each)) for each in args[1])
    if name == "_to_copy" and from_gpu != to_gpu:
        return not (kwargs.get("non_blocking") and (from_gpu or _is_pinned(args[0])))
    if name == "copy_" and (host := [each for each in args[:2] if _on_host(each)]):
        return not (args[2:3] == (True,) and _is_pinned(host[0]))
    if name == "repeat_interleave":
        return kwargs.get("output_size") is None
    return name in _READING or name in _SIZED_BY_VALUES


def _wait(reason):
    WAITS[f"{_caller()} {reason}"] += 1
    _COPIES.finish()


def _count_work(operation, name, args, result, from_gpu, to_gpu):
    """Count an operation as a copy between host and GPU, or as a launch."""
    if name == "copy_":
        from_gpu, to_gpu = not _on_host(args[1]), not _on_host(args[0])
    if name in ("copy_", "_to_copy") and from_gpu != to_gpu:
        (SENT if to_gpu else RETURNED)[_caller()] += result.nbytes
    elif name == "_local_scalar_dense":
        RETURNED[_caller()] += args[0].itemsize
    elif not (operation.is_view or torch.Tag.inplace_view in operation.tags or name in _WITHOUT_KERNEL):
        LAUNCHES[name] += 1


def _caller():
    """Return the innermost line of medvid that is being run, outside its helpers for copies."""
    frame = sys._getframe(1)
    while frame:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("medvid") and not module.endswith(".transfers"):
            return f"{module.replace('.', '/')}.py:{frame.f_lineno}"
        frame = frame.f_back
    return "?"


def _on_cpu(operation, name, args, kwargs):
    """Compute with the CPU's kernels, also where they take other arguments than CUDA's."""
    if name in ("_softmax", "_log_softmax") and args[2]:  # half_to_float
        return operation(args[0].float(), args[1], False)
    if name in ("_softmax_backward_data", "_log_softmax_backward_data"):
        return operation(*args[:3], args[0].dtype).to(args[3])
    if name in _WIDENED and (half := args[0].dtype).itemsize == 2:
        found = operation(*tree_map_only(Tensor, Tensor.float, args), **kwargs)
        return tree_map_only(Tensor, lambda each: each.to(half), found)
    if operation.namespace == "medvid" and "triton" in [each for each in args if isinstance(each, str)]:
        return _scan(operation, name, args)
    return operation(*args, **kwargs)


def _scan(operation, name, args):
    """Compute an operator of medvid-scan with its backend for the CPU, and return the types that Triton's returns."""

    def wide(value):
        if isinstance(value, str):
            return "cpu"
        return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value

    found = operation(*map(wide, args))
    if name == "causal_conv":
        return found.to(args[0].dtype)
    if name in ("causal_conv_backward", "selective_scan"):
        return (found[0].to(args[name != "selective_scan"].dtype), *found[1:])
    return [grad if given is None else grad.to(given.dtype) for grad, given in zip(found, args[3:], strict=False)]


class _Operations(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        return _run(operation, args, kwargs or {})


class _Functions(TorchFunctionMode):
    """Takes over the functions that would ask the driver before they reach the dispatcher."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        instead = _INSTEAD.get(getattr(function, "__name__", ""))
        return instead(function, *args, **kwargs or {}) if instead else function(*args, **kwargs or {})


def _from_numbers(function, *args, **kwargs):
    like = {"device": args[0].device, "dtype": args[0].dtype} if function.__name__ == "new_tensor" else {}
    asked = like | {key: value for key, value in kwargs.items() if value is not None}
    if torch.device(asked.get("device", CPU)).type != "cuda":
        return function(*args, **kwargs)
    if isinstance(args[-1], Tensor):
        return _to(Tensor.to, args[-1], CUDA, asked.get("dtype", args[-1].dtype))
    return aten._to_copy(torch.tensor(args[-1], dtype=asked.get("dtype")), device=CUDA)


def _indexed(function, tensor, index, *values):
    def as_tensor(each):
        return torch.tensor(each) if isinstance(each, list) and each and isinstance(each[0], int) else each

    if isinstance(tensor, OnCuda):
        index = tuple(map(as_tensor, index)) if isinstance(index, tuple) else as_tensor(index)
        values = [each if isinstance(each, Tensor) else tensor.new_full((), each) for each in values]
    return function(tensor, index, *values)


def _to(function, tensor, *args, **kwargs):
    if torch.is_inference_mode_enabled():
        wanted = {key: value for key, value in kwargs.items() if key != "copy"}
        cpu = function.__name__ == "cpu"
        device, dtype, non_blocking = (CPU, None, False) if cpu else torch._C._nn._parse_to(*args, **wanted)[:3]
        if device is not None and device.type != tensor.device.type:
            named = {"device": device, "dtype": dtype or tensor.dtype, "non_blocking": non_blocking}
            return _run(aten._to_copy.default, (tensor,), named)
    return function(tensor, *args, **kwargs)


def _attention(function, query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, **named):
    if not isinstance(query, OnCuda):
        return function(query, key, value, attn_mask, dropout_p, is_causal, **named)
    given = query, key, value, attn_mask
    if torch.is_autocast_enabled("cuda"):
        half = torch.get_autocast_dtype("cuda")
        given = [each.to(half) if each is not None and each.is_floating_point() else each for each in given]
    *given, mask = given
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=given[0].dtype).masked_fill(~mask, -torch.inf)
    with torch.autocast("cuda", enabled=False):
        return aten._scaled_dot_product_attention_math(*given, mask, dropout_p, is_causal, **named)[0]


def _rms_norm(function, values, normalized_shape, weight=None, eps=None):
    """Its fused gradient exists only for CUDA."""
    if not isinstance(values, OnCuda):
        return function(values, normalized_shape, weight, eps)
    wide = values.float()
    normed = wide * (wide.square().mean(-1, keepdim=True) + (eps or torch.finfo().eps)).rsqrt()
    normed = normed if weight is None else normed * weight
    return normed if torch.is_autocast_enabled("cuda") else normed.to(values.dtype)


_INSTEAD = {
    **dict.fromkeys(("tensor", "as_tensor", "new_tensor"), _from_numbers),
    **dict.fromkeys(("__getitem__", "__setitem__"), _indexed),
    **dict.fromkeys(("to", "cpu"), _to),
    "scaled_dot_product_attention": _attention,
    "rms_norm": _rms_norm,
}


def _pin(tensor):
    _PINNED.add(tensor.untyped_storage())
    return tensor


def _is_pinned(tensor, *_):
    return _on_host(tensor) and tensor.untyped_storage() in _PINNED


def _pretend_context():
    """Autograd asks the driver whether the GPU has a context: let the fifth virtual method of CUDA's hooks say yes."""
    library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / "libtorch_cpu.so"))
    get_hooks = library._ZN2at6detail12getCUDAHooksEv
    get_hooks.restype = ctypes.POINTER(ctypes.c_void_p)
    hooks, header, size = get_hooks(), 2, ctypes.sizeof(ctypes.c_void_p)
    table = (ctypes.c_void_p * 96).from_buffer_copy(ctypes.string_at(hooks[0] - header * size, 96 * size))
    yes = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_void_p, ctypes.c_int8)(lambda this, index: True)
    table[header + 4] = ctypes.cast(yes, ctypes.c_void_p).value
    hooks[0] = ctypes.addressof(table) + header * size
    _pretend_context.alive = table, yes


def _pretend_card():
    """Answer what Python asks about the GPU: one card with compute capability 8.0."""
    card = types.SimpleNamespace(
        total_memory=2**34, major=8, minor=0, name="stand-in", uuid="0", multi_processor_count=108
    )
    idle = "_lazy_init set_device synchronize empty_cache manual_seed_all reset_peak_memory_stats set_rng_state"
    answers = {
        **dict.fromkeys(idle.split()),
        **dict.fromkeys(("current_device", "_exchange_device", "_maybe_exchange_device"), 0),
        **dict.fromkeys(("memory_allocated", "memory_reserved"), 0),
        "is_available": True,
        "is_bf16_supported": True,
        "is_current_stream_capturing": False,
        "device_count": 1,
        "get_device_name": card.name,
        "get_device_properties": card,
        "get_device_capability": (card.major, card.minor),
        "get_rng_state": torch.get_rng_state(),
        "max_memory_allocated": 2**20,
        "max_memory_reserved": 2**20,
        "get_per_process_memory_fraction": 1.0,
        "mem_get_info": (card.total_memory, card.total_memory),
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *_, answer=answer, **__: answer)
    torch.cuda.synchronize = lambda *_: _wait("synchronize")
    torch.backends.cudnn.enabled = False
    importlib.import_module("medvid_scan.probe_triton").failure = lambda: None


class _Event:
    """`torch.cuda.Event`. It has always happened, since the stand-in computes at once."""

    def __init__(self, enable_timing=False, blocking=False, interprocess=False, external=False):
        self._launches = self._time = None
        self._copies = 0

    def record(self, stream=None):
        self._launches, self._time = LAUNCHES.total(), time.perf_counter()
        self._copies = _COPIES.started

    def wait(self, stream=None):
        pass

    def query(self):
        _COPIES.finish(self._copies)
        return True

    def synchronize(self):
        _COPIES.finish(self._copies)
        if self._launches is not None:
            (WAITS if self._launches == LAUNCHES.total() else LATE_WAITS)[f"{_caller()} event"] += 1

    def elapsed_time(self, end_event):
        return 1000 * (end_event._time - self._time)


class _Stream(contextlib.nullcontext):
    """`torch.cuda.Stream`."""

    device, cuda_stream = CUDA, 0

    def __init__(self, device=None, priority=0):
        super().__init__(self)

    def wait_stream(self, stream):
        pass

    def wait_event(self, event):
        pass

    def record_event(self, event=None):
        event = event or _Event()
        event.record(self)
        return event

    def query(self):
        _COPIES.finish()
        return True

    def is_capturing(self):
        return False

    def synchronize(self):
        _wait("synchronize")


def _refuse_graph(*_, **__):
    raise RuntimeError("the stand-in cannot capture CUDA graphs")


def _pretend_streams():
    """Offer streams and events, and let every attempt to capture a graph fail before it has run anything."""
    default = _Stream()
    torch.cuda.Stream, torch.cuda.Event = _Stream, _Event
    torch.cuda.current_stream = torch.cuda.default_stream = lambda device=None: default
    torch.cuda.stream = contextlib.nullcontext
    torch.cuda.set_stream = lambda stream: None
    torch.cuda.CUDAGraph = torch.cuda.graph = torch.cuda.graph_pool_handle = _refuse_graph
    torch.cuda.make_graphed_callables = _refuse_graph


def _pretend_pinning():
    """Let tensors and data loaders pin memory."""
    Tensor.pin_memory, Tensor.is_pinned = lambda tensor, *_: _pin(tensor.clone()), _is_pinned
    begin = dataloader._BaseDataLoaderIter.__init__

    def pinning(iterator, loader):
        wanted, loader.pin_memory = loader.pin_memory, False
        begin(iterator, loader)
        iterator._pin_memory = loader.pin_memory = wanted

    dataloader._BaseDataLoaderIter.__init__ = pinning


def _keep_parameters():
    """Let parameters keep their identity when a module is moved, as they do on a real GPU."""
    convert, future = torch.nn.Module._apply, torch.__future__

    def swapping(module, *args, **kwargs):
        before = future.get_swap_module_params_on_conversion()
        future.set_swap_module_params_on_conversion(True)
        try:
            return convert(module, *args, **kwargs)
        finally:
            future.set_swap_module_params_on_conversion(before)

    torch.nn.Module._apply = swapping


@contextlib.contextmanager
def _in_this_thread():
    with torch.autograd.set_multithreading_enabled(False), _Functions(), _Operations():
        yield


@contextlib.contextmanager
def cuda():
    """Let this process believe that it has a CUDA GPU."""
    torch._C._ensureCUDADeviceGuardSet()
    _pretend_context()
    _pretend_card()
    _pretend_streams()
    _pretend_pinning()
    _keep_parameters()
    threading.Thread.run = _in_this_thread()(threading.Thread.run)
    with _in_this_thread():
        yield
