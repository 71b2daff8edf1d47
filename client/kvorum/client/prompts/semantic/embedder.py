"""Turns prompts into unit vectors, with a sentence-transformers model or any function."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from kvorum.core.errors import InvalidArgumentError, install_hint, shown

DEFAULT_MODEL: Final = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
DIMENSIONS_MAX: Final = 16_384


@dataclass(frozen=True, slots=True)
class Embedder:
    """An embedding function and its identity.

    Attributes:
        function: returns the vector of one text, or None if the text is too long for the model.
        identity: changes whenever the vectors do. Caches share entries only if it is equal.
    """

    function: Callable[[str], npt.ArrayLike | None]
    identity: str

    def __post_init__(self) -> None:
        if not callable(self.function) or not isinstance(self.identity, str) or not self.identity:
            raise InvalidArgumentError(
                f"invalid embedder with identity {shown(self.identity)}",
                field="embedder",
                limit="a function and a non-empty string",
            )

    @classmethod
    def load(cls, model: str | os.PathLike[str] = DEFAULT_MODEL, device: str | None = None) -> Self:
        """Load a model by Hugging Face name or from a directory; its content is its identity.

        Raises:
            InvalidArgumentError: the extra `semantic` is missing, or the model cannot be loaded.
        """
        try:
            import torch  # noqa: PLC0415  # optional
            from sentence_transformers import SentenceTransformer  # noqa: PLC0415  # optional

            from kvorum.client.buffers.weights import weights_checksum  # noqa: PLC0415  # torch

            loaded = SentenceTransformer(os.fspath(model), device=device)
        except ImportError as error:
            raise InvalidArgumentError(
                str(error), field="embedder", hint=install_hint("semantic")
            ) from error
        except (OSError, ValueError) as error:
            raise InvalidArgumentError(f"cannot load {model}: {error}", field="embedder") from error
        prefix = loaded.prompts.get(loaded.default_prompt_name) or ""
        window = getattr(loaded, "max_seq_length", None) or 0
        lock = threading.Lock()  # every call changes the tokenizer's truncation setting
        pid = os.getpid()

        def count_tokens(text: str) -> int:
            return len(loaded.tokenizer(prefix + text, verbose=False)["input_ids"])

        def embed(text: str) -> npt.ArrayLike | None:
            if os.getpid() != pid:  # OpenMP would wait for the threads of the parent process
                torch.set_num_threads(1)
            with lock:
                if 0 < window < math.inf and count_tokens(text) > window:
                    return None
                return np.asarray(loaded.encode(text, show_progress_bar=False))

        pooling = [getattr(module, "pooling_mode", None) for module in loaded]
        return cls(embed, f"{weights_checksum(loaded)} {pooling} {window} {prefix}")

    def unit_vector(self, text: str) -> npt.NDArray[np.float32] | None:
        """Return the normalized vector, or None if there is none or it is zero.

        Raises:
            InvalidArgumentError: the function returned something other than one finite vector.
        """
        if (result := self.function(text)) is None:
            return None
        vector = np.asarray(result, np.float32).squeeze()
        if vector.ndim != 1 or vector.size > DIMENSIONS_MAX or not np.isfinite(vector).all():
            raise InvalidArgumentError(
                f"the embedder returned an array of shape {vector.shape}",
                field="embedder",
                limit=f"one vector of at most {DIMENSIONS_MAX} finite numbers",
            )
        return vector / norm if (norm := np.linalg.norm(vector)) else None
