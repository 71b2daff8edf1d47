"""The connector's options."""

from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.options import Options
from kvorum.core.errors import InvalidArgumentError


def options_of(**given):
    transfer = SimpleNamespace(kv_connector_extra_config=given)
    return Options.of(SimpleNamespace(kv_transfer_config=transfer))


@pytest.mark.parametrize(
    ("given", "name", "expected"),
    [
        ({"format": " Rows"}, "format", "rows"),
        ({"canonical-layout": True}, "format", "rows"),
        ({"weights_revision": "V1\n"}, "weights_revision", "V1\n"),
        ({"weights_revision": 12}, "weights_revision", "12"),
        ({"compatible_release": "v0.31"}, "compatible_release", "0.31.0"),
        ({"pin_ttl_max_s": "2h"}, "pin_ttl_max_s", 7200),
        ({"audit": "Report"}, "audit", "report"),
    ],
)
def test_options_are_parsed(given, name, expected):
    assert getattr(options_of(**given), name) == expected


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"format": "fast"}, "one of auto, blocks, rows"),
        ({"format": "blocks", "canonical_layout": True}, "with canonical_layout"),
        ({"compatible_release": 0.40}, "invalid vLLM release"),
        ({"formt": "rows"}, "did you mean format"),
        ({"route": "tier"}, "replace route by format"),
        ({"cpu_bytes_to_use": 1}, "remove cpu_bytes_to_use"),
        ({"endpoint": "a:1"}, "did you mean endpoints"),
    ],
)
def test_an_invalid_option_is_explained(given, message):
    with pytest.raises(InvalidArgumentError, match=message):
        options_of(**given)
