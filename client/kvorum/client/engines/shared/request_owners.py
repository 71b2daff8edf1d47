"""Whose data each block of a request is, so that it can be erased; see `kvorum.core.owners`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.prompts.records import hashed_name
from kvorum.client.prompts.salts import salt_name
from kvorum.core.owners import pack_owner, salt_tag, user_tag


class RequestOwners(NamedTuple):
    """The owner of a request's first `shared_tokens`, which has no user, and that of the rest."""

    shared: bytes = b""
    private: bytes = b""
    shared_tokens: int = 0

    @classmethod
    def of(cls, params: RequestParams, cache_salt: object) -> RequestOwners:
        """Return a request's owners; raises `InvalidArgumentError` for an invalid salt."""
        salt = salt_tag(salt_name(cache_salt)) if cache_salt else 0
        shared = pack_owner(salt, 0)
        if params.user is None:
            return cls(shared, shared)
        conversation = hashed_name(params.conversation_id, "conversation")
        user = user_tag(hashed_name(params.user, "user"), conversation)
        return cls(shared, pack_owner(salt, user), params.shared_tokens)

    def until(self, end: int) -> bytes:
        """Return the owner of KV that depends on the first `end` tokens."""
        return self.shared if end <= self.shared_tokens else self.private

    def divide(self, blocks: range, block_tokens: int) -> Iterator[tuple[range, bytes]]:
        """Divide consecutive blocks of the prompt by their owner."""
        count = max(0, self.shared_tokens // block_tokens - blocks.start)
        for part, owner in (blocks[:count], self.shared), (blocks[count:], self.private):
            if part:
                yield part, owner


NO_OWNERS: Final = RequestOwners()
