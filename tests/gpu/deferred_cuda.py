"""CUDA's streams, events and registrations for CPU tensors, with the worst order that CUDA allows.

Work is queued on the current stream, and runs only when a thread waits for it. The streams that it
waits for then go first. A missing wait therefore gives wrong bytes every time. Kernels run in
Triton's interpreter.

Like real drivers, it can refuse read-only memory, and it refuses a copy that is not within one
registration.
"""

import contextlib
import ctypes
import threading
from functools import partial
from pathlib import Path

import torch

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.transfer import gpu, kernel

_READ_ONLY = 8
INVALID_VALUE, NOT_SUPPORTED = 1, 801


class Gpu:
    """Replaces what the connector uses of CUDA.

    Attributes:
        waits: the kind of each wait: "sleep" or "spin" for a thread's, and "stream" for a stream's.
        skipped_wait: the position in `waits` of one that has no effect.
        calls: the names of the calls that have queued work.
        runs_work: False to discard all work.
        relaxed_threads: the names of those that do not disturb the capture of a graph.
    """

    def __init__(self, monkeypatch):
        self.waits, self.skipped_wait, self.calls, self.runs_work = [], None, [], True
        self.relaxed_threads = set()
        self.runtime = Runtime()
        self.lock = threading.RLock()  # the interpreter is not thread-safe
        self.engine_stream = Stream(self)
        self._local = threading.local()
        self._pinned = []
        self._kernel, self._copy = kernel.move_pages, torch.Tensor.copy_
        for name, replacement in {
            "cudart": lambda: self.runtime,
            "Event": Event,
            "Stream": lambda *_, **__: Stream(self),
            "stream": self._use,
            "set_stream": partial(setattr, self._local, "stream"),
            "current_stream": lambda _device: self.current,
            "mem_get_info": lambda _device: (-self.runtime.used_bytes, 0),
            "device": contextlib.nullcontext,
        }.items():
            monkeypatch.setattr(torch.cuda, name, replacement)
        monkeypatch.setattr(torch, "empty_like", torch.zeros_like)  # a stale table must not crash
        monkeypatch.setattr(torch.Tensor, "copy_", lambda *x, **y: self._copy_tensor(*x, **y))  # noqa: PLW0108  # a method
        monkeypatch.setattr(gpu.GpuPages, "_pinned", lambda _, *x: self._allocate_pinned(*x))
        monkeypatch.setattr(kernel, "move_pages", self)
        monkeypatch.setattr(releases, "copy_batch", self._copy_batch)
        monkeypatch.setattr(releases, "relax_stream_capture", self._relax)

    @property
    def current(self):
        return getattr(self._local, "stream", self.engine_stream)

    def queue(self, name, work):
        self.calls.append(name)
        self.current.work.append(work if self.runs_work else lambda: None)

    def synchronize(self):
        """Let the engine's work end."""
        self.engine_stream.run(len(self.engine_stream.work))

    def takes_effect(self, kind):
        self.waits.append(kind)
        return len(self.waits) - 1 != self.skipped_wait

    def __getitem__(self, grid):
        return lambda *x, **y: self.queue("kernel", partial(self._kernel[grid], *x, **y))

    def _allocate_pinned(self, count, dtype):
        self._pinned.append(tensor := torch.zeros(count, dtype=dtype))
        return tensor

    def _copy_tensor(self, target, source, non_blocking=False):
        if not non_blocking:
            return self._copy(target, source)
        self.queue("copy", partial(self._copy, target, source))
        return target

    def _copy_batch(self, sources, targets, sizes):
        if not self.runs_work:
            self.calls.append("copy_batch")
            return
        copies = list(zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True))
        pinned = {tensor.data_ptr(): tensor.nbytes for tensor in self._pinned} | self.runtime.pinned

        def is_pinned(address, size):
            return any(start <= address <= start + pinned[start] - size for start in pinned)

        if not all(is_pinned(a, n) or is_pinned(b, n) for a, b, n in copies):
            raise RuntimeError("a copy is not within one registration")
        self.queue("copy_batch", lambda: [ctypes.memmove(*copy) for copy in copies])

    def _relax(self):
        self.relaxed_threads.add(threading.current_thread().name)

    @contextlib.contextmanager
    def _use(self, stream):
        previous, self._local.stream = self.current, stream
        try:
            yield
        finally:
            self._local.stream = previous


class Runtime:
    """`torch.cuda.cudart()`.

    Attributes:
        pinned: the size of each registered range, by its address.
        error: what every registration returns.
        takes_read_only: whether the device has that attribute.
        bytes_per_page: the GPU memory that it takes to register 4 KiB.
        failed_threads: those whose next kernel would raise an error.
        mappings: for each range that was unregistered, what was mapped there at that time.
    """

    def __init__(self):
        self.pinned, self.error, self.takes_read_only = {}, 0, True
        self.bytes_per_page, self.failed_threads, self.mappings = 8, [], []

    @property
    def used_bytes(self):
        return sum(self.pinned.values()) // 4096 * self.bytes_per_page

    def cudaHostRegister(self, address, size, flags):  # noqa: N802  # CUDA's name
        assert address not in self.pinned
        error = self.error
        if flags & _READ_ONLY:
            error = error or (0 if self.takes_read_only else NOT_SUPPORTED)
        elif "w" not in mapping_at(address)[1]:
            error = INVALID_VALUE
        if error:
            self.failed_threads.append(threading.current_thread())
        else:
            self.pinned[address] = size
        return error

    def cudaHostUnregister(self, address):  # noqa: N802  # CUDA's name
        self.mappings.append(" ".join(mapping_at(address)[5:]))
        del self.pinned[address]
        return 0


def mapping_at(address):
    """Return the fields of an address's line in /proc/self/maps."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(bound, 16) for bound in line.split()[0].split("-"))
        if start <= address < end:
            return line.split()
    raise LookupError(address)


class Stream:
    def __init__(self, gpu):
        self.work, self.gpu, self._finished = [], gpu, 0

    def run(self, count):
        """Run what remains of the first `count` pieces of work."""
        with self.gpu.lock, torch.inference_mode():
            for work in reversed(self.work[self._finished : count]):
                if isinstance(work, Event):
                    work.complete()
            while self._finished < count:
                work, self._finished = self.work[self._finished], self._finished + 1
                if not isinstance(work, Event):
                    work()

    def record_event(self, event=None):
        event = event or Event()
        event.gpu, event.complete = self.gpu, partial(self.run, len(self.work))
        return event

    def wait_event(self, event):
        if self.gpu.takes_effect("stream"):
            self.work.append(event)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def synchronize(self):
        self.record_event().synchronize()


class Event:
    def __init__(self, *, blocking=False, enable_timing=False):
        # HIP compares all of an event's flags with `hipEventBlockingSync`.
        is_honoured = enable_timing or torch.version.hip is None
        self._kind = "sleep" if blocking and is_honoured else "spin"

    def synchronize(self):
        if self.gpu.takes_effect(self._kind):
            self.complete()
