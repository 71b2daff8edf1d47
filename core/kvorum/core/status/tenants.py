"""The status counters about tenants' access."""

from __future__ import annotations

from typing import Final

ANONYMOUS_AGE: Final = "anonymous_call_age_ms"
"""Time since a node last accepted a call without a token; absent if it never has."""
DEFAULT_EXPOSED: Final = "default_tenant_exposed"
"""1 while there are several tenants, and `default` does not require a token."""
ARENA_WAITING: Final = "arena_not_replaced"
"""1 while a node refuses the blocks of later tenants, because it could not replace its arena."""

ARENA_WAITING_TEXT: Final = (
    "it refuses new tenants' blocks, because it could not replace its arena; restart it"
)
CLOSE_DEFAULT_HINT: Final = (
    "run `kvorum tenant rotate default --overlap 30d`, give its clients that token, and then run "
    "`kvorum tenant rotate default --finish`; `kvorum tenant list` shows the last call without one"
)
