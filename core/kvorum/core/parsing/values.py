"""Parsers of values that people type: sizes, durations, booleans, addresses and tokens."""

from __future__ import annotations

import contextlib
import datetime as dt
import ipaddress
import math
import re
from collections.abc import Iterator
from fractions import Fraction
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown

_NUMBER: Final = r"([0-9]{1,30}(?:\.[0-9]{1,30})?|\.[0-9]{1,30})"
_SIZE: Final = re.compile(rf"{_NUMBER}\s*([A-Za-z]*)")
_BYTES: Final[dict[str, int]] = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for suffix, base in (("", 1000), ("b", 1000), ("i", 1024), ("ib", 1024))
    for power, prefix in enumerate("kmgtp", start=1)
}
_SECONDS: Final = {
    unit: seconds
    for units, seconds in (
        ("us µs", Fraction(1, 1_000_000)),
        ("ms", Fraction(1, 1_000)),
        ("s sec secs second seconds", Fraction(1)),
        ("m min mins minute minutes", Fraction(60)),
        ("h hr hrs hour hours", Fraction(3_600)),
        ("d day days", Fraction(86_400)),
        ("w week weeks", Fraction(604_800)),
    )
    for unit in units.split()
}
_DURATION_TERM: Final = re.compile(rf"{_NUMBER}\s*({'|'.join(_SECONDS)})(?![a-z])\s*")
_DURATION: Final = re.compile(rf"(?:{_DURATION_TERM.pattern}){{1,7}}")
_ETHERNET_GBIT_MIN: Final = 10
_BOOLEANS: Final = dict.fromkeys(("true", "on", "yes", "1"), True) | dict.fromkeys(
    ("false", "off", "no", "0"), False
)
_ADDRESS: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+)):([0-9]{1,5})", re.ASCII)
_ADDRESS_RULE: Final = "host:port or [IPv6]:port, port 1 to 65535, at most 256 characters"
_POD_ADDRESS: Final = re.compile(r"([0-9a-f-]+)\.[a-z0-9-]+\.pod\.[A-Za-z0-9._-]+:([0-9]{1,5})")


def quote_input(
    error: InvalidArgumentError, field: str, text: str, value: object, label: str
) -> None:
    """If `error` rejects the `value` of `field`, reword it to quote the `text` that was parsed.

    Range checks see only numbers, and some run on a node. They all report "NAME is VALUE", so
    "memory is 1024" becomes "LABEL is '1KiB'". The error's field may have a prefix, like "policy.".
    """
    is_same_field = f".{error.field}".endswith(f".{field}")
    if is_same_field and error.message.endswith((f" is {shown(value)}", f" is {value}")):
        error.message = f"{label} is {shown(text)}"
        error.args = (error.message,)


@contextlib.contextmanager
def parsing_parts(kind: str, text: str, examples: str) -> Iterator[None]:
    """Report an error in a part of `text`, such as the "9X" of "9Xbit/s", for the whole text."""
    try:
        yield
    except InvalidArgumentError as error:
        raise InvalidArgumentError(
            f"invalid {kind} {shown(text)}",
            field=error.field,
            hint=f"use a {kind} such as {examples}",
        ) from None


def parse_size(text: str, field: str = "size") -> int:
    """Parse a size such as "512MiB", "512Mi", "1.5 GB", "1G" or "65536" into bytes.

    Units with an "i" are powers of 1024 and the others powers of 1000, as in Kubernetes. Case does
    not matter. The result is rounded to whole bytes.

    Raises:
        InvalidArgumentError: the text is not a size.
    """
    match = _SIZE.fullmatch(text.strip())
    unit = _BYTES.get(match[2].lower()) if match else None
    if match is None or unit is None:
        raise InvalidArgumentError(
            f"invalid size {shown(text)}",
            field=field,
            hint="use a number and a unit, such as 512MiB",
        )
    size = Fraction(match[1]) * unit
    # "1.5" has lost its unit, and rounding down to 0 would select a setting's "no limit".
    if size.denominator != 1 and (unit == 1 or size < 1):
        raise InvalidArgumentError(
            f"{shown(text)} is not a whole number of bytes",
            field=field,
            hint="use a number and a unit, such as 1.5GiB",
        )
    return round(size)


def parse_duration(text: str, field: str = "duration") -> float:
    """Parse a duration such as "250ms", "5m", "1h30m" or "7d" into seconds; "1.5" is in seconds.

    Raises:
        InvalidArgumentError: the text is not a duration, or is negative.
    """
    text = text.strip()
    if _DURATION.fullmatch(text):
        terms = _DURATION_TERM.findall(text)
        return float(sum(Fraction(number) * _SECONDS[unit] for number, unit in terms))
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := float(text)) < math.inf:
            return seconds
    raise InvalidArgumentError(
        f"invalid duration {shown(text)}",
        field=field,
        hint="use seconds, or a number and one of ms, s, m, h, d and w, such as 5m",
    )


def parse_date(text: str, field: str) -> dt.date:
    """Parse a date such as "2026-01-31"; raises `InvalidArgumentError` otherwise."""
    try:
        return dt.date.fromisoformat(text.strip())
    except ValueError:
        raise InvalidArgumentError(
            f"invalid date {shown(text)}", field=field, hint="use YYYY-MM-DD, such as 2026-01-31"
        ) from None


def parse_rate(text: str, field: str) -> float:
    """Parse a rate such as "1GB", "200MiB/s" or "10Gbps" into bytes per second.

    Raises:
        InvalidArgumentError: the text is not a rate, or may mean either bits or bytes, like "10Gb".
    """
    amount = text.strip().removesuffix("/s")
    if re.search(r"[KMGTP]i?b$", amount):
        raise InvalidArgumentError(
            f"ambiguous rate {shown(text)}", field=field, hint="write bytes as 1GB, bits as 8Gbit"
        )
    bits = re.fullmatch(r"(.*?)(?:bps|(?i:bits?|be|ige))", amount)  # Ethernet: 100GbE, 10GigE
    with parsing_parts("rate", text, "200MiB/s or 10Gbit"):
        if bits:
            return parse_size(bits[1], field) / 8
        return parse_size(amount.removesuffix("ps"), field)


def parse_size_per_s(text: str, field: str) -> int:
    """Like `parse_rate`, in whole bytes per second."""
    return math.ceil(parse_rate(text, field))  # not down to 0, which may mean "off"


def parse_link_rate(text: str, field: str) -> float:
    """Parse the rate of a network link into bytes per second; "100G" and "100Gb" are in bits.

    Below 10, a bare "G" is in bytes as for `parse_rate`: "3G" is a measured rate, not a link type.

    Raises:
        InvalidArgumentError: the text is not a rate.
    """
    link = re.fullmatch(rf"{_NUMBER}\s*([Gg]b?)(?:/s)?", text.strip())
    if link and (link[2] == "Gb" or float(link[1]) >= _ETHERNET_GBIT_MIN):
        return float(link[1]) * 1e9 / 8
    return parse_rate(text, field)


def parse_count(text: str, field: str, thousand: int = 1_000) -> float:
    """Parse a count such as "15k", "1.5M" or "15,000". "k" stands for `thousand`.

    Raises:
        InvalidArgumentError: the text is not a count.
    """
    digits = text.strip()
    power = {"k": 1, "m": 2}.get(digits[-1:].lower(), 0)
    if power:
        digits = digits[:-1]
    if re.fullmatch(r"[0-9]{1,3}(?:,[0-9]{3})+", digits):
        digits = digits.replace(",", "")
    with contextlib.suppress(ValueError):
        if math.isfinite(count := float(digits) * thousand**power):
            return float(count)
    raise InvalidArgumentError(
        f"invalid number {shown(text)}", field=field, hint="use a number such as 8000 or 8k"
    )


def parse_integer(text: str, field: str) -> int:
    """Parse an integer that is not negative; raises `InvalidArgumentError` otherwise."""
    with contextlib.suppress(ValueError):
        if (number := int(text)) >= 0:
            return number
    raise InvalidArgumentError(
        f"invalid integer {shown(text)}", field=field, limit="a whole number, 0 or more"
    )


def parse_number(text: str, field: str) -> float:
    """Parse a number such as "0.7" or "70%"; raises `InvalidArgumentError` otherwise."""
    number, percent, rest = text.partition("%")
    with contextlib.suppress(ValueError):
        if not rest.strip():
            return float(number) / (100 if percent else 1)
    raise InvalidArgumentError(
        f"invalid number {shown(text)}", field=field, hint="use a number such as 0.7 or 70%"
    )


def parse_unit_price(text: str, field: str, unit: str = "GB") -> float:
    """Parse a price such as "0.02" or "$0.02/GB"; raises `InvalidArgumentError` otherwise."""
    number = rf"{_NUMBER}(e-?[0-9]{{1,2}})?"
    match = re.fullmatch(
        rf"[$€£¥]?\s*{number}\s*(?:(?:/|per)\s*(?:{unit}))?", text.strip(), re.IGNORECASE
    )
    if match is None:
        raise InvalidArgumentError(
            f"invalid price {shown(text)}",
            field=field,
            hint=f"use a number such as 0.02, which is per {unit.partition('|')[0]}",
        )
    return float(match[1] + (match[2] or ""))


def parse_boolean(text: str, field: str) -> bool:
    """Parse true, on, yes or 1, or their opposites; raises `InvalidArgumentError` otherwise."""
    value = _BOOLEANS.get(text.strip().lower())
    if value is None:
        raise InvalidArgumentError(
            f"invalid boolean {shown(text)}", field=field, limit="true or false"
        )
    return value


def parse_token(text: object, field: str = "token") -> str:
    """Return a bearer token without the byte order mark and white space that a file adds.

    Raises:
        InvalidArgumentError: it is empty or not printable ASCII. The error does not contain it.
    """
    token = text.removeprefix("\ufeff").strip() if isinstance(text, str) else ""
    if not token or not (token.isascii() and token.isprintable()):
        raise InvalidArgumentError(
            "the token is not printable ASCII text", field=field, limit="1 or more characters"
        )
    return token


def split_list(text: str) -> tuple[str, ...]:
    """Split at commas, dropping white space around the items and empty items."""
    return tuple(item for word in text.split(",") if (item := word.strip()))


def parse_addresses(text: str, field: str = "endpoints") -> tuple[str, ...]:
    """Parse one or more comma-separated host:port addresses.

    Raises:
        InvalidArgumentError: there is none, or one is malformed.
    """
    addresses = split_list(text)
    if not addresses:
        raise InvalidArgumentError("no address given", field=field, limit=_ADDRESS_RULE)
    for address in addresses:
        split_address(address, field)
    return addresses


def split_address(address: object, field: str = "member.address") -> tuple[str, int]:
    """Return (host, port), without the brackets of an IPv6 host.

    Raises:
        InvalidArgumentError: the address is not of the form host:port.
    """
    match = None
    if isinstance(address, str) and len(address) <= limits.ADDRESS_CHARS_MAX:
        match = _ADDRESS.fullmatch(address)
    if match is None or not 1 <= int(match[3]) <= 65_535 or (match[1] and not _is_ipv6(match[1])):
        raise InvalidArgumentError(
            f"invalid address {shown(address)}", field=field, limit=_ADDRESS_RULE
        )
    return match[1] or match[2], int(match[3])


def dial_address(address: str) -> str:
    """Return the host:port to connect to; TLS must still verify the host of `address`.

    A Kubernetes pod's name, such as `10-1-2-3.NAMESPACE.pod.cluster.local`, is replaced by the IP
    address that it contains, because not every cluster's DNS serves these names.
    """
    if match := _POD_ADDRESS.fullmatch(address):
        label, port = match.groups()
        with contextlib.suppress(ValueError):
            return f"{ipaddress.IPv4Address(label.replace('-', '.'))}:{port}"
        with contextlib.suppress(ValueError):
            return f"[{ipaddress.IPv6Address(label.replace('-', ':'))}]:{port}"
    return address


def parse_host(text: str, field: str = "host") -> str:
    """Parse a DNS name or an IP address; raises `InvalidArgumentError` for anything else."""
    host = text.strip().removeprefix("[").removesuffix("]")
    try:
        return split_address(f"[{host}]:1" if ":" in host else f"{host}:1")[0]
    except InvalidArgumentError:
        raise InvalidArgumentError(
            f"invalid host {shown(text)}", field=field, limit="a DNS name or IP address, no port"
        ) from None


def is_loopback_host(host: str) -> bool:
    """Return whether only processes on this machine can reach `host`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"  # any other name may resolve to anything


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True
