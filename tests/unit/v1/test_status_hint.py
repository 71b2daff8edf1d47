"""An error's hint reaches the client over both protocols."""

import pytest

from kvorum.core.errors import DrainingError
from kvorum.v1.status import from_detail, to_detail
from kvorum.wire.frames.errors import pack_error, parse_error


@pytest.mark.parametrize("hint", ["", "retry on another replica"])
def test_hint_round_trip(hint):
    error = DrainingError("node is draining", field="node", hint=hint)
    for received in (from_detail(to_detail(error)), parse_error(pack_error(error))):
        assert (received.message, received.field, received.hint) == (error.message, "node", hint)
        assert ("hint: retry" in str(received)) == bool(hint)
