"""CUDA's streams and events for CPU tensors, with the latest execution that CUDA allows.

A torch call that writes is queued on the current stream, and runs only when a thread waits for it.
A missing wait therefore gives wrong bytes every time.
"""

import contextlib
import functools
import threading

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes


class Gpu(TorchDispatchMode):
    """Replaces parts of `torch.cuda`, and defers writes while it is entered.

    Attributes:
        waits: "sleep" or "spin" for each wait of a thread.
        skipped_wait: the position in `waits` of one that returns at once.
        runtime: its registrations of host memory.
    """

    def __init__(self, monkeypatch, skipped_wait=None):
        super().__init__()
        self.waits, self.skipped_wait = [], skipped_wait
        self.current = self._default = self.new_stream()
        self.runtime = Runtime()
        monkeypatch.setattr(torch.cuda, "cudart", lambda: self.runtime)
        monkeypatch.setattr(torch.cuda, "Event", Event)
        monkeypatch.setattr(torch.cuda, "stream", self._use)
        monkeypatch.setattr(torch.cuda, "current_stream", lambda _device: self.current)
        monkeypatch.setattr(torch.cuda, "device", contextlib.nullcontext)

    def new_stream(self):
        return Stream(self)

    def finish_forward_passes(self):
        self._default.run(len(self._default.calls))

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        call = functools.partial(function, *args, **(kwargs or {}))
        if not function._schema.is_mutable:
            return call()
        self.current.calls.append(call)
        return (kwargs or {}).get("out", args[0])

    @contextlib.contextmanager
    def _use(self, stream):
        previous, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = previous


class Runtime:
    """`torch.cuda.cudart()`.

    Attributes:
        pinned: the size of each registered range, by its address.
        error: what a registration returns.
        failed_threads: those whose next kernel would raise that error.
    """

    def __init__(self):
        self.pinned, self.error, self.failed_threads = {}, 0, []

    def cudaHostRegister(self, address, size, _flags):  # noqa: N802  # CUDA's name
        assert address not in self.pinned
        if self.error:
            self.failed_threads.append(threading.current_thread())
        else:
            self.pinned[address] = size
        return self.error

    def cudaHostUnregister(self, address):  # noqa: N802  # CUDA's name
        del self.pinned[address]
        return 0


class Stream:
    def __init__(self, gpu):
        self.calls, self._finished, self._gpu = [], 0, gpu

    def run(self, count):
        """Run what remains of the first `count` calls."""
        with _disable_current_modes(), torch.inference_mode():
            for call in self.calls[self._finished : count]:
                call()
        self._finished = max(self._finished, count)

    def wait(self, count, kind):
        if len(self._gpu.waits) != self._gpu.skipped_wait:
            self.run(count)
        self._gpu.waits.append(kind)

    def record_event(self, event=None):
        event = event or Event()
        event.synchronize = functools.partial(self.wait, len(self.calls), event.kind)
        return event

    def synchronize(self):
        self.wait(len(self.calls), "spin")


class Event:
    def __init__(self, *, blocking=False, enable_timing=False):
        # HIP compares all of an event's flags with `hipEventBlockingSync`.
        is_honoured = enable_timing or torch.version.hip is None
        self.kind = "sleep" if blocking and is_honoured else "spin"
