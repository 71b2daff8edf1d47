"""The settings classes take the Python values that their releases took."""

from decimal import Decimal
from pathlib import Path

import pytest

from kvorum.client.engines.settings import GeneratorSettings
from kvorum.client.prompts import ContextSettings
from kvorum.core.errors import InvalidArgumentError
from kvorum.node import NodeConfig
from kvorum.node.bulk import BulkSettings


def node_config(**arguments):
    return NodeConfig(name="kvorum-a-0", **arguments)


@pytest.mark.parametrize(
    ("build", "name", "given", "expected"),
    [
        (node_config, "concurrent_puts_max", 25 / 2, 12),
        (node_config, "memory", Decimal(1 << 30), 1 << 30),
        (node_config, "cross_zone_price", Decimal("0.02"), 0.02),
        (BulkSettings, "poll_s", False, 0),
        (ContextSettings, "jaccard", True, 1),
        (GeneratorSettings, "lease_s", None, GeneratorSettings().lease_s),
        (GeneratorSettings, "store_deadline_s", None, None),
    ],
)
def test_an_argument_of_another_type_is_converted(build, name, given, expected):
    assert getattr(build(**{name: given}), name) == expected


@pytest.mark.parametrize("given", [0.5, float("inf"), Decimal("NaN"), "8"])
def test_a_converted_argument_is_still_checked(given):
    with pytest.raises(InvalidArgumentError) as caught:
        node_config(concurrent_puts_max=given)
    assert caught.value.field == "concurrent_puts_max"


def test_the_cold_directory_may_be_a_path_or_none():
    assert node_config(cold_dir=Path("/cold"), cold_max=1 << 30).cold_dirs == ("/cold",)
    assert node_config(cold_dir=None).cold_dirs == ()
