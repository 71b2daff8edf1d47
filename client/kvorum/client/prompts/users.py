"""Records which cached values belong to a user, and deletes them.

The eventual tier cannot list names, so the table `users` has an empty entry
`<user>/<tier>/<table>/<name>` for each value. A tool result needs none, because its name
starts with its user.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from kvorum.client.prompts import tools
from kvorum.client.prompts.store import PromptStore, Table

QUOTA_BYTES: Final = 16 << 20
"""Size of the index on each shard."""
_MARGIN_S: Final = 60.0
"""An entry outlasts its value by this, because a value expires by the workers' clocks."""


def file_value(store: PromptStore, user: str, table: Table, name: str, ttl_s: float) -> None:
    """Record a value that is about to be written for a hashed `user`; raises `KvorumError`."""
    index = store.table("users", quota_bytes=QUOTA_BYTES)
    index.put(f"{user}/{table.tier.value}/{table.kind}/{name}", b"", ttl_s=ttl_s + _MARGIN_S)


def delete_values(
    store: PromptStore, user: str, namespaces: Collection[str], unconfirmed: set[str]
) -> int:
    """Delete a hashed `user`'s values in the existing `namespaces`; see `BlockOps.delete`."""
    prefix, deleted = f"{user}/", 0
    if f"{store.name}.tools" in namespaces:
        results = store.table("tools", quota_bytes=tools.QUOTA_BYTES)
        deleted += results.delete_everywhere([x.name for x in results.list(prefix)], unconfirmed)
    if f"{store.name}.users" not in namespaces:
        return deleted
    index, by_table = store.table("users", quota_bytes=QUOTA_BYTES), defaultdict(list)
    for entry in index.list(prefix):
        _, tier, kind, name = entry.name.split("/", 3)
        by_table[tier, kind].append(name)
    for (tier, kind), names in by_table.items():
        failed: set[str] = set()
        if f"{store.name}.{kind}" in namespaces:
            table = store.table(kind, tier, quota_bytes=QUOTA_BYTES)
            deleted += table.delete_everywhere(names, failed)
        if not failed:  # otherwise a repeated call needs the entries
            index.delete_everywhere([f"{prefix}{tier}/{kind}/{name}" for name in names], failed)
        unconfirmed |= failed
    return deleted
