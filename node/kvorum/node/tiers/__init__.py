"""Storage tiers below the arena; see `docs/design/tiers.md`.

`warm` compresses blocks within the arena, `cold` copies them to local disk, and `remote` copies
those to an object store or Redis. `tiers` connects the cold and remote tiers to the engine.

Runs in the data process.
"""
