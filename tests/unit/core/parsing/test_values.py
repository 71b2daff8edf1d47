"""Each type accepts the spellings that people use, and rejects what would have to be guessed."""

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import (
    parse_addresses,
    parse_boolean,
    parse_duration,
    parse_size,
    parse_token,
)


@pytest.mark.parametrize(
    ("parse", "text", "value"),
    [
        (parse_size, "512Mi", 512 << 20),
        (parse_size, "1G", 10**9),
        (parse_size, "512 mb\n", 512 * 10**6),
        (parse_size, "4.1GB", 4_100_000_000),
        (parse_size, "1.1GiB", 1_181_116_006),
        (parse_duration, "90", 90),
        (parse_duration, "1e-3", 0.001),
        (parse_duration, "250ms", 0.25),
        (parse_duration, " 5 min\n", 300),
        (parse_duration, "1.5h", 5_400),
        (parse_duration, "1h30m", 5_400),
        (parse_duration, "7 days", 604_800),
        (parse_boolean, "Yes\n", True),
        (parse_boolean, "off", False),
        (parse_addresses, " h:1, [::1]:2,\n", ("h:1", "[::1]:2")),
        (parse_token, "\ufeffsecret\r\n", "secret"),
    ],
)
def test_common_spellings_are_parsed(parse, text, value) -> None:
    assert parse(text, "field") == value


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        *((parse_size, text) for text in ("1,5G", "0.0001k", "1.5", "9" * 5_000, "512Xi")),
        *((parse_duration, text) for text in ("", "m", "-1", "nan", "inf", "5M", "1h30", "1mo")),
        *((parse_addresses, text) for text in (",", "h", "h:1 h:2", "grpc://h:1")),
        *((parse_token, text) for text in ("\n", "a\nb", "é")),
        (parse_boolean, "maybe"),
    ],
    ids=lambda value: str(getattr(value, "__name__", value))[:20],
)
def test_invalid_text_is_rejected_with_the_field_name(parse, text) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse(text, "field")
    assert caught.value.field == "field"
