"""The price of cached tokens, in exact decimal arithmetic. See docs/guides/billing.md."""

from __future__ import annotations

import contextlib
import decimal
import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_integer

EXACT: Final = decimal.Context(prec=120, traps=[decimal.Inexact, decimal.InvalidOperation])
"""The context for amounts of money. The limits on prices keep every result within its precision."""

_PRICE_MAX: Final = Decimal(10**9)
_PLACES_MAX: Final = 24
_NUMBER: Final = r"((?:[0-9]{1,30}\.?[0-9]{0,30}|\.[0-9]{1,30})(?:e[-+]?[0-9]{1,2})?)"
_PRICE: Final = re.compile(rf"[$€£¥]?\s*{_NUMBER}\s*(?:(?:/|per)\s*(.+?))?")
_DISCOUNT: Final = re.compile(rf"{_NUMBER}\s*(%?)")
_UNIT_SUFFIX: Final = re.compile(r"[\s,_]|tok(?:ens?)?$")
_UNIT_EXPONENTS: Final = {
    unit: exponent
    for units, exponent in (
        (("", "1"), 0),
        (("k", "1k", "1000", "1e3", "thousand"), 3),
        (("m", "1m", "1000000", "1e6", "million", "1million"), 6),
    )
    for unit in units
}


@dataclass(frozen=True, slots=True)
class PriceList:
    """A list price and the discounts on cached tokens, by their position in the request.

    Amounts may also be given as integers or as text, such as "2.50/1M" and "50%".

    Attributes:
        list_price: the price of one uncached token.
        base_tokens: leading tokens that get `base_discount`.
        base_discount: a fraction of the list price.
        step_tokens: length of each step after `base_tokens`.
        step_discount: what each step adds to the discount.
        steps_end_tokens: where the steps end. Later tokens keep the last discount.

    Raises:
        InvalidArgumentError: a value is malformed or out of range, or a discount exceeds 100 %.
    """

    list_price: Decimal = Decimal(1)
    base_tokens: int = 1_024
    base_discount: Decimal = Decimal("0.5")
    step_tokens: int = 128
    step_discount: Decimal = Decimal("0.05")
    steps_end_tokens: int = 2_048

    def __post_init__(self) -> None:
        object.__setattr__(self, "list_price", parse_price(str(self.list_price), "list_price"))
        for name in ("base_discount", "step_discount"):
            object.__setattr__(self, name, _parse_discount(str(getattr(self, name)), name))
        check_integer(self.base_tokens, 0, limits.PROMPT_TOKENS_MAX, "base_tokens")
        check_integer(self.step_tokens, 1, limits.PROMPT_TOKENS_MAX, "step_tokens")
        check_integer(
            self.steps_end_tokens, self.base_tokens, limits.PROMPT_TOKENS_MAX, "steps_end_tokens"
        )
        if (last := self._last_discount()) > 1:
            raise InvalidArgumentError(
                f"the last step has a discount of {format_amount(EXACT.scaleb(last, 2))}%",
                field="step_discount",
                limit="at most 100%",
            )

    def list_cost(self, tokens: int) -> Decimal:
        """Return what `tokens` tokens cost without the cache."""
        return EXACT.multiply(self.list_price, tokens)

    def cached_cost(self, cached_tokens: int, free_tokens: int = 0) -> Decimal:
        """Return the cost of one request's first `cached_tokens`, less the first `free_tokens`.

        The tokens after the free ones keep their positions.

        Raises:
            InvalidArgumentError: a count is negative.
        """
        if min(cached_tokens, free_tokens) < 0:
            raise InvalidArgumentError(
                f"negative token count: {cached_tokens} cached, {free_tokens} free",
                field="cached_tokens",
                limit="0 or more",
            )
        with decimal.localcontext(EXACT):
            free = self._discounted(min(free_tokens, cached_tokens))
            return Decimal(
                format_amount(self.list_price * (self._discounted(cached_tokens) - free))
            )

    def _last_discount(self) -> Decimal:
        steps = -(-(self.steps_end_tokens - self.base_tokens) // self.step_tokens)
        return EXACT.fma(self.step_discount, steps, self.base_discount)

    def _discounted(self, tokens: int) -> Decimal:
        """Return the cost of the first `tokens` tokens at a list price of 1."""
        scheduled = min(tokens, self.steps_end_tokens)
        steps, rest = divmod(max(scheduled - self.base_tokens, 0), self.step_tokens)
        token_steps = self.step_tokens * steps * (steps + 1) // 2 + rest * (steps + 1)
        cost = scheduled * (1 - self.base_discount) - token_steps * self.step_discount
        return cost + (tokens - scheduled) * (1 - self._last_discount())


def parse_price(text: str, field: str = "price") -> Decimal:
    """Parse a price such as "0.000002", "2e-6", "$2/1M" or "2 per million" into one per token.

    Raises:
        InvalidArgumentError: the text is not a price, or is negative or out of range.
    """
    match = _PRICE.fullmatch(text.strip().lower()) if len(text) <= limits.NAME_CHARS_MAX else None
    exponent = _UNIT_EXPONENTS.get(_UNIT_SUFFIX.sub("", match[2] or "")) if match else None
    if match is None or exponent is None:
        raise InvalidArgumentError(
            f"invalid price {shown(text)}",
            field=field,
            hint="use a price per token such as 0.0000025, or per million such as 2.50/1M",
        )
    return _checked(EXACT.scaleb(Decimal(match[1]), -exponent), _PRICE_MAX, text, field)


def format_amount(amount: Decimal) -> str:
    """Return every digit of an amount, without an exponent or trailing zeros."""
    return f"{EXACT.normalize(amount):f}"


def _parse_discount(text: str, field: str) -> Decimal:
    match = _DISCOUNT.fullmatch(text.strip().lower())
    if match is None:
        raise InvalidArgumentError(
            f"invalid discount {shown(text)}", field=field, hint="use 0.5 or 50%"
        )
    return _checked(EXACT.scaleb(Decimal(match[1]), -2 if match[2] else 0), Decimal(1), text, field)


def _checked(amount: Decimal, high: Decimal, text: str, field: str) -> Decimal:
    with contextlib.suppress(decimal.Inexact):
        if amount <= high:
            return Decimal(format_amount(EXACT.quantize(amount, Decimal(f"1e-{_PLACES_MAX}"))))
    raise InvalidArgumentError(
        f"{field} is {shown(text)}",
        field=field,
        limit=f"0 to {high}, with {_PLACES_MAX} decimal places",
    )
