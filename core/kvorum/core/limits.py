"""Limits of the wire format and the API, checked before anything is allocated for a request.

docs/reference/limits.md is generated from the docstrings here.
"""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 1
"""The protocol version of this release."""
PROTOCOL_LEVEL: Final = 2
"""The highest protocol level that this release supports."""

KEY_BYTES: Final = 64
"""Size of a block key."""
SLOTS: Final = 16_384
"""Slots in the slot map."""
SEGMENT_TOKENS: Final = 2_048
"""Tokens per segment; a segment's blocks share a slot."""
PROMPT_ID_TOKENS: Final = 1_024
"""Leading tokens that determine a prompt id."""

BLOCK_TOKENS_DEFAULT: Final = 128
"""Default tokens per block."""
BLOCK_TOKENS_MULTIPLE: Final = 16
"""Tokens per block must be a multiple of this."""
BLOCK_TOKENS_MAX: Final = 2_048
"""Tokens per block."""

TOKEN_ID_MAX: Final = 2**32 - 1
"""A token id."""
PROMPT_TOKENS_MAX: Final = 1_048_576
"""Tokens per prompt."""
LOOKUP_BLOCKS_MAX: Final = 8_192
"""Blocks per lookup request."""
BATCH_ITEMS_MAX: Final = 1_024
"""Items per get, put, delete, touch, pin, unpin or stat request."""
KEY_EXTRA_BYTES_MAX: Final = 1_024
"""A cache salt, adapter name or media digest."""
MEDIA_ITEMS_MAX: Final = 4_096
"""Media hashes per request."""
ANNOUNCED_BLOCKS_MAX: Final = 32_768
"""Keys whose announced segment order a node keeps until their blocks arrive."""
SEGMENT_SUCCESSORS_MAX: Final = 8
"""Most recent continuations of a segment that are pruned with it."""

FRAME_BYTES: Final = 1 << 20
"""Payload per streamed gRPC message."""
MESSAGE_BYTES_MAX: Final = 8 << 20
"""A gRPC message."""
PART_BYTES_MAX: Final = 64 << 20
"""One part of a block."""
PART_FRAMES_MAX: Final = 1_024
"""Layers per part."""
PARTS_MAX: Final = 1_024
"""Parts per block."""
WIRE_FRAME_BYTES_MAX: Final = 4 << 20
"""Larger frames are replicated without compression."""

CODEC_SCRATCH_BYTES: Final = 2 << 20
"""Working memory that a codec keeps per thread."""
CODEC_SCRATCHES_MAX: Final = 8
"""Threads whose codec working memory is kept."""
CODEC_STORE_BYTES: Final = 256 << 20
"""Bytes that a store encodes ahead of sending; at least one block."""
FILTER_AGE_S_MIN: Final = 1
"""Lowest nonzero `filter_age_s`."""
FILTER_AGE_S_MAX: Final = 60
"""Highest `filter_age_s`."""
FILTERS_MAX: Final = 64
"""Nodes whose Bloom filters a client keeps."""
FILTERS_BYTES_MAX: Final = 64 << 20
"""All Bloom filters of a client."""
FILTER_BYTES_PER_S: Final = 4 << 20
"""Rate at which a client downloads filters."""
FILTER_OWN_BLOCKS_MAX: Final = 65_536
"""A client's own stores that are newer than its filters; beyond this, filters are bypassed."""
OFFLOAD_CHARS_MAX: Final = 128
"""The name of an offload engine."""
CALIBRATION_CHARS_MAX: Final = 4 << 20
"""A calibration file."""
ROPE_DIM_MAX: Final = 1_024
"""Rotated elements per head."""
ROPE_TABLE_BYTES_MAX: Final = 64 << 20
"""Cached sine and cosine tables per process."""

BULK_HEADER_BYTES: Final = 64
"""Size of a bulk frame's header."""
BULK_BODY_BYTES_MAX: Final = 1 << 20
"""A bulk frame's body."""
BULK_WINDOW_BYTES: Final = 4 << 20
"""Payload of a bulk store that a node reserves and commits at once, unless one item is larger."""
BULK_WINDOW_BYTES_MAX: Final = 32 << 20
"""The same for a request with trailing checksums, which is a single window."""
BULK_WINDOW_ITEMS: Final = 64
"""Items of a window."""
BULK_REPLY_ITEMS_MAX: Final = 64
"""Items per response frame of a bulk read."""
BULK_REPLY_BYTES: Final = 8 << 20
"""Payload per such frame, unless one item is larger."""
SESSION_TOKEN_BYTES: Final = 32
"""Size of a bulk session token."""

NAME_CHARS_MAX: Final = 128
"""The name of a cluster, zone, member, tenant, namespace or writer."""
FINGERPRINT_TEXT_BYTES_MAX: Final = 1_024
"""A text field of a fingerprint, in UTF-8."""
NAMESPACES_MAX: Final = 1_024
"""Namespaces per cluster."""
TENANTS_MAX: Final = 1_024
"""Tenants per cluster."""
TOKEN_CHARS_MIN: Final = 16
"""Shortest peer or admin token."""
TOKEN_CHARS_MAX: Final = 512
"""Longest peer or admin token."""
REPLICAS_DEFAULT: Final = 2
"""Default number of zones that hold a block."""
REPLICAS_MAX: Final = 3
"""Zones that hold a block."""

USAGE_DAYS_MAX: Final = 400
"""Most recent days with usage that are kept."""
USAGE_NAMESPACES_MAX: Final = 128
"""Namespaces with their own usage per tenant and day; further ones share one row."""
USAGE_REPORTERS_MAX: Final = 16_384
"""A tenant's most recent reporters, whose repeated usage reports are recognized."""
USAGE_REPORTER_DAYS: Final = 7
"""Days with usage for which a silent reporter is remembered."""
USAGE_REPORTER_BYTES: Final = 16
"""Size of a reporter's id."""
USAGE_SPANS_MAX: Final = 1_024
"""Spans per usage report."""
ENGINE_COUNTS_MAX: Final = 64
"""Entries of an engine's account in a usage report."""
MODEL_NAMES_MAX: Final = 8
"""Served names of one namespace. The least recently reported ones are dropped."""
MODEL_NAME_CHARS_MAX: Final = 256
"""A served name. A longer one is cut at its start."""
KEY_LAYOUT_CHARS_MAX: Final = 4_096
"""An engine's description of its keys."""
BUFFER_REASON_CHARS_MAX: Final = 256
"""Why an engine loads hits through a buffer. A longer reason is cut."""
USAGE_SPAN_REQUESTS_MAX: Final = 1_048_576
"""Requests per span."""
AUDIT_NAME_BYTES_MAX: Final = 128
"""An engine's name in an audit report."""
AUDIT_ENGINES_MAX: Final = 16_384
"""A tenant's most recent engines, whose names and last audit reports are kept."""
AUDIT_LEDGER_BYTES_MAX: Final = 128 << 10
"""The audit ledger of a namespace."""
AUDIT_TENANT_BYTES_MAX: Final = 8 << 20
"""All audit ledgers of a tenant."""
PRICE_LISTS_MAX: Final = 4_096
"""Price lists per cluster."""
HOT_PREFIXES_MAX: Final = 1_024
"""Prefixes in the hot pool."""
NAMESPACE_HOT_PREFIXES_MAX: Final = 48
"""Those of one namespace."""
HOT_KEY_BYTES: Final = 16
"""Leading bytes of a block key that identify it in the hot pool."""

ZONES_MAX: Final = 16
"""Zones per cluster."""
SHARDS_MAX: Final = 1_024
"""Shards per cluster."""
MEMBERS_MAX: Final = 4_096
"""Members per cluster."""
EPOCH_MAX: Final = 2**63 - 1
"""The epoch of a cluster map."""
ADDRESS_CHARS_MAX: Final = 256
"""A member's address."""
CLUSTER_FILE_CHARS_MAX: Final = 4 << 20
"""A cluster file."""
SETTINGS_FILE_BYTES_MAX: Final = 1 << 20
"""A settings or password file."""
PEM_FILE_BYTES_MAX: Final = 4 << 20
"""A certificate chain, private key or CA bundle."""
DOCUMENT_DEPTH_MAX: Final = 16
"""Nesting of arrays, tables and dotted keys in a TOML or JSON file."""

LEASE_S_DEFAULT: Final = 10.0
"""Default duration of a lease."""
LEASE_S_MAX: Final = 60.0
"""A lease."""
ERASURE_PAGE_BLOCKS: Final = 32_768
"""Pinned and strong blocks that one response to an erasure names."""
HOST_ERASURES_REPORTED: Final = 64
"""The latest erasures, one for each namespace, whose counts a host node reports."""
HOST_LEASE_S_DEFAULT: Final = 10.0
"""Default and shortest time for which a host node serves a namespace without the members."""
HOST_LEASE_S_MAX: Final = 86_400.0
"""Longest such time."""
PIN_TTL_MS_MAX: Final = 1 << 48
"""The TTL of a pin."""
CALL_S_MAX: Final = 60.0
"""A call's deadline, and the default for a call without one."""
LOOKUP_BUDGET_S_DEFAULT: Final = 0.025
"""Fixed part of the default lookup budget."""
LOOKUP_BUDGET_S_CAP: Final = 1.0
"""Upper bound of the default lookup budget."""
