"""The connector's options."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.shared.request_pins import PinLimits
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.config.settings import DURATION, SIZE, Kind, choice, require, setting
from kvorum.core.errors import InvalidArgumentError, shown

AUTO: Final = "auto"
BLOCKS: Final = "blocks"
ROWS: Final = "rows"


def _parse_audit(text: str, field: str) -> AuditMode:
    try:
        return AuditMode(text.lower())
    except ValueError:
        raise InvalidArgumentError(
            f"unknown Kvorum audit mode {shown(text)}", field=field, limit="stop or report"
        ) from None


_AUDIT_MODE: Final = Kind("audit mode", AuditMode, _parse_audit)


@dataclass(frozen=True, kw_only=True)
class Options(ConnectorSettings):
    """The contents of `kv_connector_extra_config`; docs/guides/vllm.md describes them."""

    format: str = choice(AUTO, (AUTO, BLOCKS, ROWS))
    compatible_release: str | None = None
    canonical_layout: bool = False
    request_params: bool = False
    trusted_media_ids: bool = False
    shared_contexts: bool = False
    pin_ttl_max_s: float = setting(3600.0, DURATION, 0)
    pin_bytes_max: int = setting(4 << 30, SIZE)
    audit: AuditMode = setting(AuditMode.STOP, _AUDIT_MODE)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.canonical_layout:
            require(self, "format", self.format != BLOCKS, "auto or rows with canonical_layout")
            object.__setattr__(self, "format", ROWS)

    @classmethod
    def of(cls, vllm_config: Any) -> Self:
        """Parse the options; raises `InvalidArgumentError`."""
        extra: Mapping[str, Any] = vllm_config.kv_transfer_config.kv_connector_extra_config or {}
        given = {str(name).replace("-", "_"): value for name, value in extra.items()}
        if removed := sorted(given.keys() & {"route", "cpu_bytes_to_use"}):
            raise InvalidArgumentError(
                f"Kvorum no longer has the option {removed[0]!r}",
                field=removed[0],
                hint="remove cpu_bytes_to_use, and replace route by format: blocks for direct, "
                "and rows for tier",
            )
        release = _parse_release(given.pop("compatible_release", None))
        return replace(cls.parse(given), compatible_release=release)

    @property
    def pin_limits(self) -> PinLimits:
        """What requests and shared contexts may pin."""
        return PinLimits(self.pin_ttl_max_s, self.pin_bytes_max, self.shared_contexts)


def _parse_release(given: object) -> str | None:
    """Return a release as `vllm.__version__` spells it."""
    if given in (None, ""):
        return None
    # A number is refused, because JSON reads 0.40 as 0.4.
    match = isinstance(given, str) and re.fullmatch(r"v?(\d+\.\d+)(\.\d[\w.+]*)?", given.strip())
    if not match:
        raise InvalidArgumentError(
            f"invalid vLLM release {shown(given)}",
            field="compatible_release",
            limit='text such as "0.31.0"',
        )
    return match[1] + (match[2] or ".0")
