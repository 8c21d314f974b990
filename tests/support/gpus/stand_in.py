"""A stand-in for CUDA or Apple's MPS that computes on the CPU.

It needs Linux and g++. Unchanged programs then get tensors whose device is "cuda" or "mps". As on
real hardware:

- The tensors refuse `.numpy()`, mixed devices and, on MPS, float64.
- Each GPU has its own random generator and its own count of allocated memory.
- CUDA reads CUDA_VISIBLE_DEVICES once, when it starts. `torch.cuda.is_available` starts it, but
  `torch.cuda.device_count` does not. A fork of a process that has started CUDA cannot use it.

A noisy stand-in also rounds the inputs of convolutions to TF32, which is CUDA's default. It
randomizes the last bit of their gradients, as atomic additions do, unless the program has called
`torch.use_deterministic_algorithms(True)`.

It has no streams, NCCL, cuDNN, RNNs, sparse tensors or torch.compile, and no attention on MPS. Its
speed says nothing about a GPU.
"""

import ctypes
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

_GPUS_VARIABLE = "COMLAD_TEST_STAND_IN"
_LIBRARY_VARIABLE = "COMLAD_TEST_STAND_IN_LIBRARY"
_NOISE_VARIABLE = "COMLAD_TEST_STAND_IN_NOISE"


def variables(kind: str, count: int, *, library: str, is_noisy: bool) -> dict[str, str]:
    """The environment variables that `install` reads."""
    return {
        _GPUS_VARIABLE: f"{kind}:{count}",
        _LIBRARY_VARIABLE: library,
        _NOISE_VARIABLE: "1" if is_noisy else "",
    }


def install() -> None:
    """Add the stand-in to PyTorch when it is imported, if the environment asks for that."""
    if _GPUS_VARIABLE in os.environ:
        sys.meta_path.insert(0, _TorchFinder())


class _TorchFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        if name != "torch":
            return None

        spec: Any = PathFinder.find_spec(name)
        execute = spec.loader.exec_module

        def execute_with_stand_in(torch: Any) -> None:
            # A CUDA build registers its backend here, so that the stand-in can replace it.
            ctypes.CDLL(os.path.join(spec.submodule_search_locations[0], "lib/libtorch.so"))
            stand_in = _StandIn()  # before PyTorch looks for its backends
            execute(torch)
            stand_in.patch(torch)

        spec.loader.exec_module = execute_with_stand_in
        return spec  # type: ignore[no-any-return]


class _StandIn:
    """Loads the compiled half, and adds the Python bindings that a CPU build lacks."""

    def __init__(self) -> None:
        self._kind, count = os.environ[_GPUS_VARIABLE].split(":")
        self._count = int(count)
        self._is_noisy = bool(os.environ[_NOISE_VARIABLE])
        self._driver_pid: int | None = None

        self._library = ctypes.CDLL(os.environ[_LIBRARY_VARIABLE])
        self._library.install(self._kind == "mps", self._count)
        self._variable("rounds_to_tf32").value = self._is_noisy
        self._variable("has_jitter").value = self._is_noisy

    def patch(self, torch: Any) -> None:
        if self._kind == "mps":
            self._patch_mps(torch)
        else:
            self._patch_cuda(torch)
            self._patch_cuda_memory(torch.cuda)
        torch.distributed.distributed_c10d._NCCL_AVAILABLE = False
        self._patch_storages(torch)
        self._patch_determinism(torch)

    def _patch_mps(self, torch: Any) -> None:
        (generator,) = self._default_generators(torch)
        torch._C._has_mps = True
        torch._C._mps_is_available = lambda: True
        torch._C._mps_is_on_macos_or_newer = lambda major, minor: True
        torch._C._mps_get_default_generator = lambda: generator
        torch._C._mps_deviceSynchronize = lambda: None
        torch._C._mps_emptyCache = lambda: None
        torch.backends.mps.is_available.cache_clear()

    def _patch_cuda(self, torch: Any) -> None:
        cuda = torch.cuda
        properties = SimpleNamespace(name="Stand-in", major=8, minor=0, total_memory=2**34)

        def exchange_device(index: int) -> int:
            return int(self._library.exchange_device(index))

        def initialize() -> None:
            if not self._start_driver():
                raise RuntimeError("No CUDA GPUs are available")
            cuda.default_generators = self._default_generators(torch)

        torch._C._cuda_init = initialize
        torch._C._cuda_getDeviceCount = self._start_driver
        cuda._device_count_nvml = self._count_visible
        cuda._is_in_bad_fork = lambda: self._driver_pid not in (None, os.getpid())
        cuda._cudart = object()
        cuda._queued_calls.clear()  # they check the real hardware

        torch._C._cuda_getDevice = lambda: exchange_device(-1)
        torch._C._cuda_setDevice = exchange_device
        cuda._exchange_device = exchange_device
        cuda._maybe_exchange_device = exchange_device

        torch._C._cuda_synchronize = lambda: None
        torch._C._cuda_emptyCache = lambda: None
        torch._C._cuda_getCurrentRawStream = lambda index: 0
        cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
        cuda._get_device_properties = lambda index: properties
        cuda.is_bf16_supported = lambda including_emulation=True: True

    def _patch_cuda_memory(self, cuda: Any) -> None:
        counters = ctypes.c_int64 * self._count
        allocated = counters.in_dll(self._library, "allocated_bytes")
        peaks = counters.in_dll(self._library, "peak_bytes")

        def index_of(device: object) -> int:
            return int(cuda._get_device_index(device, optional=True))

        def reset_peak(device: object = None) -> None:
            peaks[index_of(device)] = allocated[index_of(device)]

        cuda.memory_allocated = lambda device=None: allocated[index_of(device)]
        cuda.max_memory_allocated = lambda device=None: peaks[index_of(device)]
        cuda.reset_peak_memory_stats = reset_peak

    def _patch_storages(self, torch: Any) -> None:
        """Unpickling creates a storage directly, which a CPU build refuses for a GPU."""

        def new_storage(cls: type, *size: int, **options: Any) -> Any:
            device = torch.device(options.get("device") or "cpu")
            if device.type != self._kind:
                return torch._C.StorageBase.__new__(cls, *size, **options)
            return torch.empty(size or 0, dtype=torch.uint8, **options).untyped_storage()

        torch.UntypedStorage.__new__ = new_storage

    def _patch_determinism(self, torch: Any) -> None:
        original = torch._C._set_deterministic_algorithms

        def set_deterministic(mode: bool, **options: bool) -> None:
            self._variable("has_jitter").value = self._is_noisy and not mode
            original(mode, **options)

        torch._C._set_deterministic_algorithms = set_deterministic

    def _start_driver(self) -> int:
        """Return the number of GPUs that were visible at the first call."""
        visible_count = self._variable("visible_count")
        if self._driver_pid is None:
            self._driver_pid = os.getpid()
            visible_count.value = self._count_visible()
        return visible_count.value

    def _count_visible(self) -> int:
        listed = os.environ.get("CUDA_VISIBLE_DEVICES")
        if listed is None:
            return self._count

        # CUDA ignores the first invalid entry and all later ones.
        existing = {str(index) for index in range(self._count)}
        names = map(str.strip, listed.split(","))
        return len(list(takewhile(existing.__contains__, names)))

    def _default_generators(self, torch: Any) -> tuple[Any, ...]:
        indices = range(self._variable("visible_count").value)
        self._variable("wants_default_generator").value = True
        generators = tuple(torch.Generator(f"{self._kind}:{index}") for index in indices)
        self._variable("wants_default_generator").value = False
        return generators

    def _variable(self, name: str) -> ctypes.c_int:
        return ctypes.c_int.in_dll(self._library, name)
