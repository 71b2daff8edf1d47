"""Stores or loads one prompt's chunks, with keys from LMCache's token database.

Usage: CONFIG store|load [--without-vllm]. It fails unless every chunk is stored, or loaded intact.
"""

import sys
from contextlib import closing

if "--without-vllm" in sys.argv:
    sys.modules["vllm"] = None

import torch
from lmcache.inprocess.v1.config import LMCacheEngineConfig
from lmcache.inprocess.v1.event_manager import EventManager
from lmcache.inprocess.v1.metadata import LMCacheMetadata
from lmcache.inprocess.v1.storage_backend.storage_manager import StorageManager
from lmcache.inprocess.v1.token_database import ChunkedTokenDatabase
from lmcache.v1.memory_management import MemoryFormat

from tests.integration.support.settling import eventually

CHUNKS = 3
METADATA = LMCacheMetadata("model", 1, 1, 0, 0, torch.bfloat16, (4, 2, 256, 2, 32))


def main(path, action):
    config = LMCacheEngineConfig.from_file(path)
    config.max_local_cpu_size, config.local_cpu = 0.05, False
    chunks = ChunkedTokenDatabase(config, METADATA).process_tokens(list(range(CHUNKS * 256)))
    keys = [key for _, _, key in chunks]
    with closing(StorageManager(config, METADATA, EventManager())) as manager:
        if action == "store":
            layout = METADATA.get_shapes(), METADATA.get_dtypes(), MemoryFormat.KV_2LTD
            objects = [manager.allocate(*layout) for _ in keys]
            for number, memory in enumerate(objects, 1):
                memory.tensor.fill_(number)
            manager.batched_put(keys, objects)
        eventually(lambda: manager.batched_contains(keys)[0] == CHUNKS, "the chunks are present")
        for number, memory in enumerate(manager.batched_get(keys, "RemoteBackend-kvorum"), 1):
            assert memory.tensor.eq(number).all()
            memory.ref_count_down()


if __name__ == "__main__":
    main(*sys.argv[1:3])
