"""The example plug-in is found as an installed package, passes conformance and receives work."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tomllib
import urllib.request
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from tests.integration.support.plugins import install
from tests.integration.support.prompts import NO_HEDGING, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS, draw_tokens, generator

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[3] / "examples" / "offload_plugin"
USE = """
from kvorum.offload import Algorithm, OffloadSettings, choose
settings = OffloadSettings(engine="example", strict=True, deadline_s=30)
engine = choose(settings, {Algorithm.DEFLATE})
stored = engine.compress(Algorithm.DEFLATE, [b"abc" * 1_000] * 300)
engine.close()
print(engine.name, engine.stats.plugin.items, engine.stats.software_items)
"""


OPERATIONS = ("checksum", "compress", "decompress")
WIDE = replace(TENSORS, head_size=64, block_tokens=64)


@pytest.fixture(autouse=True)
def _installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project = tomllib.loads((EXAMPLE / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    install(project["entry-points"], tmp_path, monkeypatch, EXAMPLE)


def gaussian(blocks: int, seed: int) -> Prompt:
    kv = generator(seed).standard_normal((2, 2, 4, blocks * 64, 64)).astype(np.float16)
    return Prompt(draw_tokens(blocks * 64, seed), kv)


def run(*arguments: str) -> str:
    ended = subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def test_example_plugin_passes_the_conformance_suite() -> None:
    value = json.loads(run("-m", "kvorum.offload.conformance", "example", "--json"))
    assert value["passed"]
    assert len(value["cases"]) > 10


def test_example_plugin_is_selected_by_name() -> None:
    assert run("-c", USE).split() == ["example", "300", "0"]


@pytest.mark.smoke
def test_nodes_and_client_offload_all_three_kinds_of_work_to_the_plugin() -> None:
    """Method: a block is stored in zone a, replicated with compression, and read in zone b."""
    flags = {"offload": "example", "pipe-compression": "on"}
    settings = replace(NO_HEDGING, offload="example")
    with (
        LocalCluster(LocalSettings(zones=2, memory_bytes=32 << 20, node_flags=flags)) as cluster,
        Client(cluster.endpoints, namespace="raw", fingerprint=WIDE, zone="a") as admin,
    ):

        def client(zone: str, namespace: str, **more: object) -> Client:
            arguments = {"fingerprint": WIDE, "settings": settings, **more}
            return Client(cluster.endpoints, namespace=namespace, zone=zone, **arguments)

        def counted() -> list[int]:
            nodes = admin.status()
            return [sum(node.counters[f"offload_{name}"] for node in nodes) for name in OPERATIONS]

        prompt = gaussian(4, 1)
        with client("a", "raw") as writer, client("b", "raw") as reader:
            store(writer, prompt)
            eventually(lambda: admin.status()[1].blocks == 4, "the blocks are replicated")
            fetched = load(reader, prompt.tokens)
            assert (fetched.tokens, set(fetched.bytes_by_zone)) == (256, {"b"})
            assert same_kv(fetched, prompt)
        before = counted()
        assert min(before) > 0

        text = b"".join(b"%d bottles, " % number for number in range(100_000))
        with client("a", "opaque", fingerprint=OPAQUE) as writer:
            assert writer.store(draw_tokens(16, 2), [text], deadline_s=20).stored == 1
            eventually(lambda: admin.status()[1].blocks == 5, "the opaque block is replicated")
        assert all(now > then for now, then in zip(counted(), before, strict=True))

        with client("a", "coded", policy=NamespacePolicy(codec="lossless")) as coder:
            store(coder, prompt)
            assert same_kv(load(coder, prompt.tokens), prompt)
            items = coder.stats.offload_items
            assert min(items["compress"], items["decompress"]) > 0

        nodes = admin.status()
        assert not any(node.counters["offload_wrong"] for node in nodes)
        with urllib.request.urlopen(f"{nodes[1].http_url}/metrics") as page:  # noqa: S310  # loopback
            metrics = page.read().decode()
        assert re.search(r'offload_items_total{.*operation="decompress".*} [1-9]', metrics)
