"""What a request may tell the connector, under the key `kvorum`; see docs/guides/openai.md."""

from __future__ import annotations

from typing import Annotated, Final, Self

import msgspec

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_duration
from kvorum.core.validation import check_name

PINS_PER_REQUEST_MAX: Final = 4
"""Prefixes that one request may pin."""
_TTL_S_DEFAULT: Final = 300.0

_Id = Annotated[str, msgspec.Meta(min_length=1, max_length=256)] | int
_Tokens = Annotated[int, msgspec.Meta(ge=0, le=limits.PROMPT_TOKENS_MAX)]


class PinParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A prefix to pin. Without `pin_tokens` it is the whole prompt; a TTL of 0 unpins the name."""

    pin_tokens: _Tokens | None = None
    ttl_s: float | str | None = None
    name: str | None = None

    @property
    def lifetime_s(self) -> float:
        """The TTL in seconds."""
        return _TTL_S_DEFAULT if self.ttl_s is None else parse_duration(str(self.ttl_s), "ttl_s")


class RequestParams(PinParams, frozen=True):
    """The parameters of one request. Its own `PinParams` fields are short for one more pin."""

    pins: tuple[PinParams, ...] = ()
    owner: _Id | None = None
    save: bool = True
    user: _Id | None = None
    conversation: _Id | None = None
    shared_tokens: _Tokens = 0
    account: bool = False

    @property
    def conversation_id(self) -> str:
        """The conversation that the request's blocks belong to."""
        return "default" if self.conversation is None else str(self.conversation)

    @classmethod
    def parse(cls, value: object) -> Self:
        """Validate JSON data, and list every pin in `pins`; raises `InvalidArgumentError`."""
        try:
            params = msgspec.convert(value, cls, strict=False)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise InvalidArgumentError(
                str(error)[:200].encode(errors="replace").decode(), field="kvorum"
            ) from None
        own = PinParams(params.pin_tokens, params.ttl_s, params.name)
        pins = params.pins if own == PinParams() else (*params.pins, own)
        if len(pins) > PINS_PER_REQUEST_MAX:
            raise InvalidArgumentError(
                f"the request has {len(pins)} pins", field="pins", limit=str(PINS_PER_REQUEST_MAX)
            )
        for pin in pins:
            if not pin.lifetime_s and pin.name is None:
                raise InvalidArgumentError("a TTL of 0 unpins, and needs a name", field="name")
            if pin.name is not None:
                check_name(pin.name, "name")
        return msgspec.structs.replace(params, pins=pins)
