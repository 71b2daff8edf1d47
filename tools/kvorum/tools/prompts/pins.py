"""Makes, lists and ends the pins in the registry that applications and engines also use."""

from __future__ import annotations

import math
import random
import re
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.prompts import PinnedPrefixes, PromptStore
from kvorum.client.prompts.pins import COMMAND_PREFIX, QUOTA_BYTES, label_of
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import CommandError, NotFoundError, UsageError
from kvorum.tools.prompts.keys import PromptKeys
from kvorum.tools.prompts.prompt import Prompt

OWNER_DEFAULT: Final = "operator"
_STEM_CHARS_MAX: Final = 20
_SAVE_ATTEMPTS: Final = 3
"""A busy engine drops saves."""
_SAVE_WAIT_S: Final = 10.0


class PinSize(NamedTuple):
    """What the nodes have of a pin's blocks.

    Attributes:
        blocks: all that it needs.
        stored: those that are present, which have `size_bytes` in one copy.
        pinned: those that are protected.
        single_copy: see `Pinned`.
    """

    blocks: int
    stored: int
    pinned: int
    size_bytes: int
    single_copy: int

    @classmethod
    def of(cls, chains: ChainOps, keys: Sequence[bytes]) -> PinSize:
        """Describe the blocks with these keys."""
        stats = [stat for stat in chains.stat(keys) if stat.reason is None]
        return cls(
            len(keys),
            len(stats),
            sum(bool(stat.pinned or stat.version) for stat in stats),  # a strong block needs no pin
            sum(stat.size_bytes for stat in stats),
            sum(stat.single_copy for stat in stats),
        )


class PinInfo(NamedTuple):
    """A registered pin. `expires_at` is a Unix time, or infinite."""

    namespace: str
    owner: str
    name: str
    entry: str
    expires_at: float
    size: PinSize


def open_store(connection: ConnectionOptions, name: str) -> PromptStore:
    """Return the store that has the registry. The caller closes it."""
    return PromptStore(
        connection.endpoints,
        name=name,
        zone=connection.zone,
        token=connection.token,
        tls=connection.tls(),
        timeout_s=connection.timeout_s,
    )


def default_name(prompt: Prompt) -> str:
    """Return a name that shows the prompt's file, and ends with its digest."""
    stem = re.sub("[^a-z0-9]+", "-", prompt.file_stem.lower())[:_STEM_CHARS_MAX].strip("-")
    return f"{stem or 'prompt'}-{prompt.digest()}"


def pin(
    store: PromptStore,
    keys: PromptKeys,
    prompt: Prompt,
    *,
    owner: str,
    name: str,
    ttl_s: float = math.inf,
) -> tuple[PinInfo, int]:
    """Pin what later requests share with a prompt, once it is stored; also return its tokens.

    Raises:
        UsageError: it is too short for a hit.
        NotFoundError: it is not stored, and there is no server to compute it.
        CommandError: the server has not stored it.
    """
    registry = PinnedPrefixes(store, keys.client)
    registry.release_expired()  # first, because it fails at once during an outage
    if prompt.tokens is None:
        prefixes = prompt.prefixes(prompt.require_server().compute)
    else:
        prefixes = [prompt.tokens]
    longest = max(map(len, prefixes))
    if not (tokens := keys.hit_end(longest)):
        raise UsageError(
            f"the prefix has {longest} tokens, too few for a hit",
            limit=f"this model is cached in steps of {keys.step_tokens} tokens",
            hint=""
            if prompt.tokens or prompt.is_text
            else "a request's last user message is not part of it",
        )
    blocks: dict[bytes, None] = {}
    for prefix in prefixes:
        blocks |= dict.fromkeys(_stored_blocks(registry, keys, prompt, prefix))
    entry, expires_at = f"{COMMAND_PREFIX}{owner}/{name}", time.time() + ttl_s
    registry.hold(entry, list(blocks), expires_at)
    size = PinSize.of(keys.chains, list(blocks))
    return PinInfo(keys.chains.namespace, owner, name, entry, expires_at, size), tokens


def _stored_blocks(
    registry: PinnedPrefixes, keys: PromptKeys, prompt: Prompt, prefix: list[int]
) -> list[bytes]:
    """Return the keys of the blocks that a hit on a prefix needs, once all are stored."""
    blocks = keys.of(prefix)
    if registry.is_stored(blocks, 0.0):
        return blocks
    if prompt.server is None:
        raise NotFoundError("the prefix is not fully stored; with --url, the server computes it")
    # The tier route keeps a window or state before a prompt's last token. The direct route may
    # save nothing for a short request whose blocks vLLM all has, so it gets a new block.
    added_tokens = 1 if keys.has_rows else keys.step_tokens + 1
    for _ in range(_SAVE_ATTEMPTS):
        added = random.choices(prefix, k=added_tokens)  # noqa: S311  # any valid ids
        prompt.server.compute(prompt.request, prefix + added)
        if registry.is_stored(blocks, _SAVE_WAIT_S):
            return blocks
    size = PinSize.of(registry.chains, blocks)
    raise CommandError(
        f"{prompt.server.url} has computed the prefix, but {registry.chains.namespace} has only "
        f"{size.stored} of its {size.blocks} blocks",
        hint="see the engine's log: it may use another namespace, or be unable to save",
    )


def list_pins(
    store: PromptStore, namespace: str | None, is_selected: Callable[[str, str], bool]
) -> list[PinInfo]:
    """Return the unexpired pins, of one namespace or all, that are selected by owner and name."""
    existing, pins = store.namespaces(), []
    if f"{store.name}.pins" not in existing:  # reading the registry would create it
        return []
    registered = {entry.name for entry in store.table("pins", quota_bytes=QUOTA_BYTES).list()}
    for name in sorted(registered.intersection(existing)):
        if namespace not in (None, name):
            continue
        with store.temporary_client(name) as client:
            registry = PinnedPrefixes(store, client)
            for entry, held in sorted(registry.read().items()):
                label = label_of(entry)
                if label and held.expires_at > time.time() and is_selected(*label):
                    size = PinSize.of(registry.chains, held.keys)
                    pins.append(PinInfo(name, *label, entry, held.expires_at, size))
    return pins


def unpin(store: PromptStore, pins: Sequence[PinInfo]) -> None:
    """End the pins that a user's description has matched.

    Raises:
        NotFoundError: there is none.
        UsageError: they have several owners or namespaces.
    """
    if not pins:
        raise NotFoundError("no such pin; `kvorum pins` lists their names")
    if len(places := sorted({f"{one.owner} in {one.namespace}" for one in pins})) > 1:
        raise UsageError(
            f"several pins match: those of {', '.join(places)}", hint="pass --owner or --namespace"
        )
    with store.temporary_client(pins[0].namespace) as client:
        registry = PinnedPrefixes(store, client)
        for one in pins:
            registry.release(one.entry, lambda _: True)
