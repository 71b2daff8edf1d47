"""A worker's KV in NumPy memory, so that the connector's `CpuPages` runs without torch."""

from types import SimpleNamespace

from kvorum.client.engines.shared.floats import format_of
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout


def as_tensor(array):
    """Return what `PageLayout` reads of a torch tensor."""
    return SimpleNamespace(
        device=SimpleNamespace(type="cpu"),
        shape=array.shape,
        itemsize=array.itemsize,
        data_ptr=lambda: array.ctypes.data,
        stride=lambda: [stride // array.itemsize for stride in array.strides],
    )


class NumpyKv(CpuPages):
    """`array` is [layer, page, token, element]."""

    def __init__(self, array):
        self.array = array
        self.gathered_pages = 0
        numbers = {layer.ctypes.data: format_of(array.dtype) for layer in array}
        super().__init__(PageLayout(map(as_tensor, array), array.shape[1], numbers))

    def gather(self, table, memory, after):
        self.gathered_pages += table.size
        return super().gather(table, memory, after)
