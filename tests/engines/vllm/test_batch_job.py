"""A batch job that ends as the guide says stores every prompt, although its saves take long."""

import subprocess
import sys

import pytest

from tests.engines.environments import ROOT, engine_environment
from tests.engines.vllm import batch_job
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_family

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_every_document_is_stored(cluster, tmp_path, kind):
    model = save_family(tmp_path, kind, seed=61)
    command = [sys.executable, "-m", batch_job.__name__, model, cluster.endpoints[0]]
    variables = engine_environment() | {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"}
    subprocess.run(command, cwd=ROOT, env=variables, check=True)
    assert (model / "delayed").exists()
    with start(model, cluster) as engine:
        outputs = engine.generate_all(batch_job.PROMPTS)
    assert [output.cached_tokens for output in outputs] == [640] * len(batch_job.PROMPTS)
