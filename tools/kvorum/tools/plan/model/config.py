"""Typed access to a `config.json`, which records the keys that were read."""

from __future__ import annotations

import copy
from collections import ChainMap
from collections.abc import Mapping
from typing import Any, Final

from kvorum.core.errors import shown
from kvorum.tools.errors import UsageError
from kvorum.tools.plan.model.doubts import Doubt
from kvorum.tools.plan.model.families import FAMILIES

_LANGUAGE_MODEL: Final = ("text_config", "llm_config", "language_config")
_SECTIONS: Final = (
    "attention_other_setting",
    "attn_config",
    "ffn_config",
    "linear_attn_config",
    "sparse_attention_config",
)
"""Objects whose keys are read one by one, as `section.key`."""
_NUMBER_MAX: Final = 2**32


class UnknownShapeError(Exception):
    """The configuration is incomplete, or has layers for which there is no rule."""


class Config:
    """The language model's part of a configuration, over the defaults of its family.

    A method that takes several names treats them as spellings of one key: the first that is set
    counts, and all of them are recorded as read.
    """

    def __init__(self, document: Mapping[str, Any]) -> None:
        given = _flattened(document)
        for name in _LANGUAGE_MODEL:
            if isinstance(given.get(name), dict):
                given |= _flattened(given.pop(name))
        self.family = str(given.pop("model_type", "")).removesuffix("_text")
        self.doubts: list[Doubt] = []
        self._given = dict(given)
        self._values = ChainMap(given, dict(FAMILIES.get(self.family, {})))
        self._read: set[str] = set()
        self._layer: int | None = None

    def of_layer(self, index: int, overrides: Mapping[str, Any]) -> Config:
        """Return one layer's view, in which a list of numbers stands for its entry at `index`."""
        values = _flattened(overrides)
        self._given.update(values)  # so that an override without a rule is reported
        view = copy.copy(self)
        view._values = self._values.new_child(values)  # noqa: SLF001  # of this class
        view._layer = index  # noqa: SLF001  # of this class
        return view

    @property
    def hidden(self) -> int:
        """The width of the residual stream."""
        return self.count("hidden_size", "n_embd", "n_embed", "d_model")

    def get(self, *names: str) -> Any:  # noqa: ANN401  # any JSON value
        """Return a value of any type, or None."""
        self.skip(*names)
        return next((self._values[name] for name in names if name in self._values), None)

    def count(self, *names: str, default: int | None = None) -> int:
        """Return a whole number above 0, or else `default`."""
        self.skip(*names)
        for name in names:
            value = self._values.get(name, 0)
            if isinstance(value, list):
                if self._layer is None or self._layer >= len(value):
                    raise UnknownShapeError(f"{name} is a list, but not of one number per layer")
                value = value[self._layer]
            if number := self._whole_number(name, value):
                return number
        if default is None:
            raise UnknownShapeError(f"it has no {names[0]}")
        return default

    def ratio(self, name: str) -> float:
        """Return a number that may have a fraction, or 0."""
        value = self.get(name) or 0
        if type(value) not in (int, float) or not 0 <= value <= _NUMBER_MAX:
            raise self._invalid(f"{name} is {shown(value)}, not a positive number")
        return float(value)

    def entries(self, *names: str) -> list[Any]:
        """Return a list, which is empty if the key is not set."""
        value = self.get(*names) or []
        if not isinstance(value, list):
            raise UnknownShapeError(f"{names[0]} is {shown(value)}, not a list")
        return value

    def skip(self, *names: str) -> None:
        """Record that these keys need no further rule."""
        self._read.update(names)

    def doubt(self, text: str, *flags: str) -> None:
        """Record a doubt, once."""
        if (doubt := Doubt(text, flags)) not in self.doubts:
            self.doubts.append(doubt)

    def unread(self) -> dict[str, Any]:
        """Return the keys that no rule has read, with their values."""
        return {key: value for key, value in self._given.items() if key not in self._read}

    def _whole_number(self, name: str, value: object) -> int:
        if value in (None, False, -1):  # all are in use for "not set"
            return 0
        if type(value) is float and value.is_integer():
            value = int(value)
        if type(value) is not int or not 0 <= value <= _NUMBER_MAX:
            raise self._invalid(f"{name} is {shown(value)}, not a whole number up to {_NUMBER_MAX}")
        return value

    def _invalid(self, reason: str) -> Exception:
        if self.family and self.family not in FAMILIES:  # its code may give the value a meaning
            return UnknownShapeError(reason)
        return malformed(reason)


def malformed(reason: str) -> UsageError:
    """Return the error for a configuration that no model can have."""
    return UsageError(f"cannot use the model's configuration: {reason}", field="MODEL")


def _flattened(document: Mapping[str, Any]) -> dict[str, Any]:
    values = dict(document)
    for section in _SECTIONS:
        if isinstance(values.get(section), dict):
            values |= {f"{section}.{key}": value for key, value in values.pop(section).items()}
    return {key: value for key, value in values.items() if value is not None}
