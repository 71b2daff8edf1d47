"""The Python snippets of the README and of each guide run as pasted, against a local cluster."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.cli import LocalCluster
from kvorum.tools.local.ports import free_ports
from tests.integration.prompts.fake_vllm import FakeVllm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[1]
SNIPPETS = {
    page.name: snippets
    for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/guides/*.md"))]
    if (snippets := re.findall(r"(?ms)^```python\n(.*?)^```", page.read_text(encoding="utf-8")))
}
SNIPPETS["monitoring.md"].insert(0, SNIPPETS["client.md"][0])  # it links to that page's client


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        yield running


@pytest.mark.smoke
def test_the_readme_snippet_prints_what_its_comment_says(cluster):
    (snippet,) = SNIPPETS["README.md"]
    expected = snippet.rsplit("# ", 1)[1]
    assert run_snippets("README.md", cluster) == expected


@pytest.mark.release
@pytest.mark.parametrize("page", [page for page in SNIPPETS if page != "README.md"])
def test_snippets_run(page, cluster):
    run_snippets(page, cluster)


def run_snippets(page, cluster):
    """Return the output of a page's snippets, which must succeed."""
    has_litellm = importlib.util.find_spec("litellm") is not None
    program = "".join(text for text in SNIPPETS[page] if has_litellm or "litellm" not in text)
    if re.search("transformers|SemanticCache", program):
        pytest.importorskip("sentence_transformers")
    with FakeVllm() as server:
        addresses = {f"127.0.0.1:{7411 + at}": one for at, one in enumerate(cluster.endpoints)}
        addresses |= {"http://127.0.0.1:8000/v1": server.url, "9400": str(*free_ports(1))}
        program = re.sub("|".join(addresses), lambda match: addresses[match[0]], program)
        environment = {x: y for x, y in os.environ.items() if x != "KVORUM_ENDPOINTS"}
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            env=environment | {"HF_HUB_DISABLE_TELEMETRY": "1"},
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    return done.stdout
