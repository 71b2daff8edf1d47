"""The C packers and parsers equal the Python ones; `make fuzz` is the long form."""

from __future__ import annotations

import gc
import importlib
import inspect
import pickle
import pkgutil
import sys

import pytest

from kvorum import native
from kvorum.wire import frames
from kvorum.wire.frames.header import parse_header
from kvorum.wire.frames.reads import pack_read
from kvorum.wire.frames.writes import parse_put
from tests.fuzz import sanitized
from tests.fuzz.frames import ITEM_FUNCTIONS, Fuzzer, run
from tests.unit.wire.packing import pack_frame

pytestmark = pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)


@pytest.mark.slow
@pytest.mark.smoke
def test_every_function_accepts_and_rejects_what_python_does():
    outcomes = run(seed=1, frames=25_000)
    names = {
        name
        for module in pkgutil.iter_modules(frames.__path__, f"{frames.__name__}.")
        for name, value in vars(importlib.import_module(module.name)).items()
        if not name.startswith("_")
        if isinstance(value, native.extension.Accelerated)
    }
    names |= {"split_found", "parse_frame"}
    assert len(names) == 15
    others = {"locate_blocks", *(function.__name__ for function in ITEM_FUNCTIONS)}
    assert [name for name in others if not outcomes[name, "equal"] > 50] == []
    assert [name for name in names if not outcomes[name, "equal"] > 50] == []
    assert [name for name in names if not outcomes[name, "rejected"] > 5] == []


@pytest.mark.slow
@pytest.mark.release
def test_the_sanitizers_find_nothing():
    assert sanitized.run(["-m", "tests.fuzz", "--frames", "100000", "--seed", "2"]) == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_no_object_is_leaked():
    """Method: the same rounds twice; the first fills the caches."""

    def blocks_after_rounds():
        fuzzer = Fuzzer(3)
        for _ in range(200):
            fuzzer.round()
        del fuzzer
        gc.collect()
        return sys.getallocatedblocks()

    first = blocks_after_rounds()
    assert blocks_after_rounds() - first < 20


def test_an_accelerated_function_behaves_like_the_python_one():
    assert list(inspect.signature(parse_put).parameters) == ["header", "body"]
    assert pack_read([], view_ms=7) == pack_read([], 0, 7)
    assert pickle.loads(pickle.dumps(parse_header)) is parse_header  # noqa: S301  # our own
    header = parse_header(pack_frame(1, 2))
    assert hash(header) == hash(tuple(iter(header)))
    with pytest.raises(TypeError):
        parse_put(header)
