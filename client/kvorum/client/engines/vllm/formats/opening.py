"""Opens the namespace of an engine, in either format, once its workers have described their KV."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.formats import choice
from kvorum.client.engines.vllm.formats.blocks import BlockFormat
from kvorum.client.engines.vllm.formats.row_setup import row_setup
from kvorum.client.engines.vllm.formats.rows import RowFormat
from kvorum.client.engines.vllm.messages.handshake import Formats, Session, page_bytes_of
from kvorum.client.engines.vllm.model import identity
from kvorum.client.engines.vllm.options import Options
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import StoredFormat
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError

# both functions take all that an engine knows at its start


class Opened(NamedTuple):
    """A format with its client, the workers' session, and a description for the log."""

    stored_format: StoredFormat[Any]
    session: Session
    details: str


def open_blocks(
    vllm_config: Any,
    kv_cache_config: Any,
    formats: Formats,
    settings: Options,
    revision: str,
    auditor: Auditor,
) -> Opened:
    """Connect an engine that stores blocks; raises `KvorumError`."""
    page_tokens = releases.groups_of(vllm_config, kv_cache_config)[0].page_tokens
    page_bytes, draft = page_bytes_of(formats)[0], vllm_config.speculative_config
    plain = identity.block_fingerprint(
        vllm_config, page_tokens, formats, revision, release=settings.compatible_release
    )
    fingerprint = choice.block_fingerprint(vllm_config, plain, revision)
    _check_block(settings, page_bytes * fingerprint.block_tokens // page_tokens)
    blocks = BlockFormat(
        settings.open_client(fingerprint),
        auditor,
        page_tokens=page_tokens,
        page_bytes=page_bytes,
        drops_last_page=draft is not None and releases.draft_reads_ahead(draft),
    )
    session = identity.session_of(vllm_config, fingerprint, formats, settings)
    return Opened(blocks, session, f"format=blocks block_tokens={fingerprint.block_tokens}")


def open_rows(
    vllm_config: Any,
    kv_cache_config: Any,
    formats: Formats,
    settings: Options,
    revision: str,
    auditor: Auditor,
) -> Opened:
    """Connect an engine that stores rows; raises `KvorumError`."""
    setup = row_setup(vllm_config, kv_cache_config, formats)
    _check_block(settings, setup.part_bytes)
    fingerprint = identity.row_fingerprint(
        vllm_config,
        formats,
        setup.described,
        revision,
        is_portable=settings.canonical_layout,
        release=settings.compatible_release,
    )
    rows = RowFormat(settings.open_client(fingerprint), auditor, setup.layout, setup.model)
    session = identity.session_of(vllm_config, fingerprint, formats, settings, setup.session)
    row_tokens = max(group.tokens for group in rows.store.grid.groups.values())
    parts = max(setup.layout.parts.values())
    return Opened(rows, session, f"format=rows block_tokens={row_tokens} parts={parts}")


def _check_block(settings: Options, block_bytes: int) -> None:
    if block_bytes > limits.PART_BYTES_MAX:
        raise TooLargeError(
            f"one layer's page has {block_bytes} bytes",
            field="block_size",
            limit=f"{limits.PART_BYTES_MAX} bytes",
            hint="lower --block-size",
        )
    if settings.memory_bytes < (needed := 2 * block_bytes):  # a block in each direction
        raise InvalidArgumentError(
            f"Kvorum's memory_bytes is {settings.memory_bytes}",
            field="memory_bytes",
            limit=f"at least {needed} for this model",
        )
