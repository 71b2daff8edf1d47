"""Connectors and the prompt layer reach the client's driver only through `lowlevel`."""

import re
from pathlib import Path

from kvorum.client import engines, prompts


def test_nothing_above_it_uses_the_driver():
    paths = [x for top in (engines, prompts) for x in Path(top.__file__).parent.rglob("*.py")]
    driver = re.compile(r"\.core\.(operations|preparation|use)\b")
    assert [path.name for path in paths if driver.search(path.read_text())] == []
