"""Derives the block keys of a prompt as the engines of its namespace do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvorum.client import Client, KeyExtras
from kvorum.client.api.explain import Explanation, explain
from kvorum.client.engines.vllm.formats.key_layout import parse_keys
from kvorum.client.engines.vllm.provenance.request_keys import key_extras
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.client.types.results import Hit, LocatedBlock
from kvorum.core.fingerprint import KEYED_ADAPTER, VLLM_ROPE, Fingerprint
from kvorum.core.keys import KnownKeys, slot_of
from kvorum.tools.errors import UnsupportedError


@dataclass(frozen=True, slots=True)
class PromptHit:
    """What an engine would find of a prompt.

    Attributes:
        blocks: those that the longest possible hit needs.
        tokens_found: the hit.
        tokens_without_window: later tokens whose full attention is stored, but not the sliding
            window or recurrent state at their end.
        lacks_only_window: whether those reach as far as a hit could.
    """

    blocks: Explanation
    tokens_found: int
    tokens_without_window: int = 0
    lacks_only_window: bool = False


class KeyScheme:
    """How the engines of a namespace name the prompts with one salt, adapter and media.

    Args:
        namespace: its name.
        fingerprint: its fingerprint.
        key_layout: that of its `ModelInfo`.
        extras: as the engine's caller gives them.
        tags: see `TransferLimits`.

    Attributes:
        is_vllm: whether the namespace is that of vLLM's connector.
        extras: what the engines hash besides the tokens.
        rows: their layout, if the engines store rows.

    Raises:
        UnsupportedError: the keys do not follow from the tokens in a known way.
    """

    def __init__(
        self,
        namespace: str,
        fingerprint: Fingerprint,
        key_layout: str,
        extras: KeyExtras,
        tags: Sequence[tuple[str, str]] = (),
    ) -> None:
        self.fingerprint = fingerprint
        layout = parse_keys(key_layout) if key_layout else None
        self.is_vllm = layout is not None or fingerprint.rope.startswith(VLLM_ROPE)
        self.extras = extras
        if self.is_vllm:
            variant, adapter = layout.variant if layout else "", str(extras.adapter or "")
            self.extras = key_extras(variant, extras.cache_salt, adapter, extras.media, tags)
        self.rows = layout.rows if layout else None
        if self.rows is None and fingerprint.adapter.startswith(KEYED_ADAPTER):
            raise UnsupportedError(
                f"no engine has reported how it derives the keys of {namespace}",
                hint="upgrade the cluster, and restart an engine with this release of Kvorum"
                if self.is_vllm
                else "SGLang and LMCache have keys of their own",
            )

    def billed(self, prefix: Sequence[int]) -> Sequence[int] | KnownKeys:
        """Return what stands for a prefix in the hot pool: its tokens, or its rows."""
        if self.rows is None:
            return prefix
        grid = self.rows.grid()
        return grid.billed_keys(grid.names(prefix, self.extras))


class PromptKeys:
    """The block keys of a `KeyScheme`, in the namespace of `client`, which stays the caller's.

    Attributes:
        has_rows: whether its engines store rows.
        step_tokens: a hit ends at a multiple of this.
    """

    def __init__(self, client: Client, scheme: KeyScheme) -> None:
        self.client = client
        self.chains = ChainOps(client)
        self.extras = scheme.extras
        self._rows = scheme.rows.store(_StatOps(client)) if scheme.rows else None
        self.has_rows = self._rows is not None
        self.step_tokens = self._rows.grid.step if self._rows else self.chains.block_tokens

    def hit_end(self, tokens: int) -> int:
        """Return the longest hit within a prefix of this length."""
        if self._rows:
            return self._rows.grid.hit_end(tokens)
        return tokens - tokens % self.step_tokens

    def of(self, prefix: Sequence[int]) -> list[bytes]:
        """Return the keys of the blocks that this hit needs."""
        if self._rows is None:
            return self.chains.keys(prefix, self.extras)
        rows, end = self._rows, self.hit_end(len(prefix))
        found = rows.find(prefix, self.extras, is_counted=False)
        if rows.whole and found.as_parts and found.restorable(end) == end:
            rows = rows.whole
        return rows.restored_keys(prefix, self.extras)

    def explain(self, tokens: Sequence[int], *, is_prefix: bool) -> PromptHit:
        """Explain a prompt, or with `is_prefix` the start of longer ones."""
        # Rows have their window or state before a prompt's last token.
        usable = len(tokens) - (self.has_rows and not is_prefix)
        keys = KnownKeys(tuple(self.of(tokens[:usable])), self.chains.block_tokens)
        blocks = self.client.run(explain(self.client.core, keys, None))
        blocks, end = replace(blocks, block_tokens=self.step_tokens), self.hit_end(usable)
        if self._rows is None or blocks.cause is None:
            found = end if self._rows else blocks.blocks_found * self.step_tokens
            return PromptHit(blocks, found)
        rows = self._rows.find(tokens, self.extras, is_counted=False)
        if (found := rows.restorable(end)) == end > 0:  # in other values than the usual ones
            total = blocks.blocks_total
            blocks = Explanation(
                block_tokens=self.step_tokens, blocks_total=total, blocks_found=total
            )
        unusable = max(0, min(rows.tokens, end) - found)
        return PromptHit(blocks, found, unusable, found < end == found + unusable)


class _StatOps(OpaqueOps):
    """Lookups that neither lease blocks nor count as their use."""

    def lookup(self, names: Sequence[bytes], *_: object, **__: object) -> list[LocatedBlock | None]:
        """Return each block; None if it is missing."""
        stats = ChainOps(self._client).stat(self.keys(names)) if names else []
        meta = access.metadata(self._client)
        zone = meta.zone if meta and meta.zone_only else None
        return [
            LocatedBlock(x.index, x.key, slot_of(x.key), x.group, x.size_bytes, x.parts, ())
            if x.reason is None and (zone is None or zone in x.zones)
            else None
            for x in stats
        ]

    def lookup_prefix(self, names: Sequence[bytes], *_: object, **__: object) -> Hit:
        """Return the leading blocks that are present."""
        blocks = [*self.lookup(names), None]
        return Hit(0, tuple(filter(None, blocks[: blocks.index(None)])))
