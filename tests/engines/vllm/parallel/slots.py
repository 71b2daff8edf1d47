"""Runs the body of vLLM's Triton kernel for slot mappings, with NumPy in place of Triton."""

import inspect
import types
from dataclasses import dataclass

import numpy as np
from vllm.v1.worker.gpu import block_table

ELSEWHERE = -1
"""The slot of a token that another rank holds."""


@dataclass
class _Pointer:
    array: np.ndarray
    offset: int | np.ndarray = 0

    def __add__(self, offset):
        return _Pointer(self.array, self.offset + offset)


def _pointer(*values):
    return _Pointer(np.array(values))


def _load(pointer, mask=True, other=0):
    values = pointer.array[np.where(mask, pointer.offset, 0)]
    return np.where(mask, values, other).astype(pointer.array.dtype)[()]


def _store(pointer, values, mask):
    pointer.array[pointer.offset[mask]] = values[mask]


def _interpreted(kernel):
    """Return a kernel's program for the first group and request."""
    language = types.SimpleNamespace(
        program_id=lambda _axis: 0,
        num_programs=lambda _axis: 2,  # the last program only pads
        arange=np.arange,
        where=np.where,
        load=_load,
        store=_store,
        int32=np.int32,
    )
    names = {"tl": language, "_load_ptr": lambda pointer, _type: pointer.array[pointer.offset]}
    return types.FunctionType(getattr(kernel, "fn", kernel).__code__, names)


_KERNEL = _interpreted(block_table._compute_slot_mappings_kernel)
_PARAMETERS = inspect.signature(_KERNEL).parameters


def map_slots(count, table, spec, parallel, dcp_rank):
    """Return the slots of a request's first `count` tokens in the pages `table` of one rank."""
    slots = np.empty(count, np.int64)
    arguments = {
        "max_num_tokens": count,
        "idx_mapping": _pointer(0),
        "query_start_loc": _pointer(0, count),
        "pos": _Pointer(np.arange(count)),
        "block_table_ptrs": _pointer(_pointer(*table)),
        "block_table_strides": _pointer(len(table)),
        "block_sizes": _pointer(spec.block_size),
        "kernel_block_sizes": _pointer(spec.block_size),
        "slot_mapping_enabled": _pointer(True),
        "dcp_sharded": _pointer(spec.dcp_sharded),
        "slot_mappings_ptr": _Pointer(slots),
        "slot_mappings_stride": count,
        "cp_rank": dcp_rank,
        "CP_SIZE": parallel.decode_context_parallel_size,
        "CP_INTERLEAVE": parallel.cp_kv_cache_interleave_size,
        "PAD_ID": ELSEWHERE,
        "TRITON_BLOCK_SIZE": count,
    }
    _KERNEL(*(arguments[name] for name in _PARAMETERS))
    return slots
