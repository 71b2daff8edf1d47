"""With default settings, only a host node's arena can be made writable, and a write is a miss."""

import numpy as np
import pytest

from tests.integration.support.prompts import Prompt
from tests.integration.support.stray_writes import flip


def test_a_write_through_a_clients_mapping_is_a_miss_or_is_refused(site):
    client = site.client(settings={"transport": "shm"})
    prompt = Prompt.draw(2, 1)
    client.store(prompt.tokens, prompt.kv)
    with client.view(client.lookup(prompt.tokens)) as view:
        assert view.shared
        if site.locality != "host":
            with pytest.raises(PermissionError):
                flip(view.blocks[1])
            return
        flip(view.blocks[1])
    out = np.zeros_like(prompt.kv)
    half = len(prompt.tokens) // 2
    assert client.fetch(client.lookup(prompt.tokens), into=out).tokens == half
    assert out[:, :, :, :half].tobytes() == prompt.kv[:, :, :, :half].tobytes()
    client.store(prompt.tokens, prompt.kv)
    assert client.fetch(client.lookup(prompt.tokens), into=out).tokens == len(prompt.tokens)
    assert out.tobytes() == prompt.kv.tobytes()
