"""Stores with an owner, as vLLM's connector makes them."""

from kvorum.client.engines.shared.request_owners import RequestOwners
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.ops.calls import writing_as
from kvorum.core.owners import with_owner


def owner_of(user=None, salt=None, conversation=None):
    return RequestOwners.of(RequestParams(user=user, conversation=conversation), salt).private


def owned_by(user=None, salt=None, conversation=None):
    """Return a context in which this thread's stores have that owner."""
    return writing_as(with_owner("engine", owner_of(user, salt, conversation)))
