"""Dynamo's own frontend, KV router and vLLM workers, without session affinity."""

import json
import os
import subprocess
import sys

import pytest
import tokenizers
import transformers

from tests.engines.dynamo.fleet import CONVERSATIONS, TURNS
from tests.engines.environments import ROOT, python_of
from tests.engines.vllm.models import VOCABULARY, save_family
from tests.engines.vllm.wheels import cpu_build

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]

VLLM_OF_DYNAMO = "0.31.0"
ISOLATED = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
RETURNING_TURNS = CONVERSATIONS * (TURNS - 1)


def save_tokenizer(directory):
    words = {f"w{number}": number for number in range(VOCABULARY)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    template = "{% for message in messages %}{{ message.content }} {% endfor %}"
    special = {"unk_token": "w0", "eos_token": "w2"}
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, chat_template=template, **special
    ).save_pretrained(directory)


@pytest.mark.parametrize(("kind", "pages"), [("llama", 80), ("gemma3_text", 160)])
def test_returning_turns_stay_on_their_host(tmp_path, kind, pages):
    if subprocess.run([*ISOLATED, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs root and iproute2, for a network namespace")
    (packages,) = python_of("dynamo").parents[1].glob("lib/*/site-packages")
    model = save_family(tmp_path, kind)
    save_tokenizer(model)
    done = subprocess.run(
        [*ISOLATED, sys.executable, "-m", "tests.engines.dynamo.fleet", model, str(pages)],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": f"{cpu_build(VLLM_OF_DYNAMO)}:{packages}"},
        stdout=subprocess.PIPE,
        check=True,
    )
    result = json.loads(done.stdout.splitlines()[-1])
    assert result["workers"] == 2
    assert result["stayed"] >= 0.95 * RETURNING_TURNS, result
    assert result["cached_tokens"] >= 1_024 * RETURNING_TURNS
    assert result["loaded_tokens"] >= 0.8 * result["cached_tokens"]
    computed, restored = result["answers"]
    assert computed == restored != ""
