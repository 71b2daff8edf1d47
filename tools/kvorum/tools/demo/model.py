"""Loads the demo's model from the Hugging Face Hub or a directory, or builds a tiny random one."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import tempfile
from pathlib import Path
from typing import Any, Final

from kvorum.core.errors import install_hint
from kvorum.tools.demo import prompts
from kvorum.tools.errors import UsageError

UNKNOWN: Final = "<unk>"
START: Final = "<start>"
END: Final = "<end>"

CHAT_TEMPLATE: Final = (
    "{% for message in messages %}"
    "<start>{{ message['role'] }} {{ message['content'] }}<end>"
    "{% endfor %}"
    "{% if add_generation_prompt %}<start>assistant {% endif %}"
)

_PIECES: Final = re.compile(r"\w+|[^\w\s]+")
_ROLES: Final = "system user assistant"

REAL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
TINY: Final = "tiny"
ALIASES: Final = {"smollm2": REAL}

_TINY_SEED: Final = 2009
_FLOAT32_BYTES: Final = 4


def words() -> list[str]:
    """Return the tiny model's vocabulary in id order: special tokens, then the demo's words."""
    text = " ".join((_ROLES, prompts.KNOWLEDGE, *prompts.QUESTIONS))
    return [UNKNOWN, START, END, *sorted(set(_PIECES.findall(text)))]


def tokenizer_json() -> str:
    """Return the definition of the tokenizer in the format of the `tokenizers` library."""
    ids = {word: index for index, word in enumerate(words())}
    special = [
        {
            "id": ids[word],
            "content": word,
            "single_word": False,
            "lstrip": False,
            "rstrip": False,
            "normalized": False,
            "special": True,
        }
        for word in (UNKNOWN, START, END)
    ]
    definition = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": special,
        "normalizer": None,
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": None,
        "decoder": None,
        "model": {"type": "WordLevel", "vocab": ids, "unk_token": UNKNOWN},
    }
    return json.dumps(definition, ensure_ascii=False)


def check_installed() -> None:
    """Raise UsageError with an install hint if a required library is missing."""
    missing = [name for name in ("torch", "transformers") if not importlib.util.find_spec(name)]
    if missing:
        raise UsageError(
            f"the demo needs {', '.join(missing)}",
            hint=install_hint("demo"),
            field="--model",
        )


def kv_bytes_per_token(name: str) -> int:
    """Estimate the KV size of one token from the model's configuration.

    Raises:
        UsageError: the configuration cannot be loaded or describes no attention layers.
    """
    from transformers import AutoConfig

    try:
        config = AutoConfig.from_pretrained(name, **_hub_options()).get_text_config()
        heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
        size = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        return int(config.num_hidden_layers * 2 * heads * size * _FLOAT32_BYTES)
    except (OSError, ValueError, AttributeError) as error:
        raise UsageError(
            f"cannot load model {name!r}: {error}",
            field="--model",
            limit=f"a Hugging Face model name, a directory, or {TINY!r} (no download)",
        ) from error


def load(name: str) -> tuple[Any, Any]:
    """Return the tokenizer and the model, in float32 so that rounding does not change answers."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    if name == TINY:
        return _build_tiny()
    tokenizer = AutoTokenizer.from_pretrained(name, **_hub_options())
    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32", **_hub_options())
    return tokenizer, model.eval()


def quiet_libraries() -> None:
    """Turn off the progress bars and advisory messages of transformers."""
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    os.environ.setdefault("TQDM_DISABLE", "1")
    from transformers.utils import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()


def _hub_options() -> dict[str, Any]:
    directory = os.environ.get("KVORUM_CACHE_DIR") or None
    return {"cache_dir": directory, "trust_remote_code": False}


def _build_tiny() -> tuple[Any, Any]:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "tokenizer.json")
        file.write_text(tokenizer_json())
        tokenizer = PreTrainedTokenizerFast(
            tokenizer_file=str(file),
            unk_token=UNKNOWN,
            eos_token=END,
            pad_token=END,
            chat_template=CHAT_TEMPLATE,
        )
    torch.manual_seed(_TINY_SEED)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        bos_token_id=tokenizer.eos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.eos_token_id,
        hidden_size=256,
        intermediate_size=768,
        num_hidden_layers=8,
        num_attention_heads=8,
        num_key_value_heads=4,
        max_position_embeddings=4096,
    )
    return tokenizer, LlamaForCausalLM(config).eval()
