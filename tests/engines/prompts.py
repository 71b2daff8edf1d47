"""Seeded prompts of real text, as token ids of the test model."""

import functools
import random

from tests.engines.environments import MODEL, ROOT

KINDS = ("en", "code", "zh")


@functools.cache
def _paragraphs(kind):
    from huggingface_hub import hf_hub_download  # noqa: PLC0415  # only with an engine
    from tokenizers import Tokenizer  # noqa: PLC0415

    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    text = (ROOT / "bench" / "texts" / f"{kind}.txt").read_text(encoding="utf-8")
    return [tokenizer.encode(one + "\n\n").ids for one in text.split("\n\n") if one.strip()]


def prompt(kind, tokens, seed):
    """Return `tokens` ids of English, code or Chinese. Different arguments share no block."""
    rng = random.Random(f"{kind} {tokens} {seed}")
    ids = [rng.randrange(1_000, 40_000) for _ in range(4)]
    while len(ids) < tokens:
        ids += rng.choice(_paragraphs(kind))
    return ids[:tokens]
