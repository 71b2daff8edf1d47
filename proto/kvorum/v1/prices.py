"""Converts price lists to and from their messages."""

from __future__ import annotations

from dataclasses import asdict
from decimal import Decimal
from typing import Any

from kvorum.core.pricing import PriceList, format_amount
from kvorum.v1 import usage_pb2


def price_fields(prices: PriceList) -> dict[str, Any]:
    """Return the fields of a price list, with its amounts as text."""
    return {
        name: format_amount(value) if isinstance(value, Decimal) else value
        for name, value in asdict(prices).items()
    }


def to_message(tenant: str, namespace: str, prices: PriceList | None) -> usage_pb2.ScopedPrices:
    """Return the message of a price list and its scope."""
    message = None if prices is None else usage_pb2.PriceList(**price_fields(prices))
    return usage_pb2.ScopedPrices(tenant=tenant, namespace=namespace, prices=message)


def from_message(message: usage_pb2.PriceList) -> PriceList:
    """Return a message's price list, or raise `InvalidArgumentError`."""
    return PriceList(**{field.name: value for field, value in message.ListFields()})
