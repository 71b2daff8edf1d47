"""Takes a request's parameters for the vLLM connector to the engine. It does no I/O.

They have two places: `kv_transfer_params["kvorum"]`, and `vllm_xargs["kvorum"]` as JSON text.
Routers that separate prefill and decode replace the first, and engines of 0.8.0 ignore the second.
So a sender calls `gathered`, works on the first place alone, and then `delivered` fills both.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias

from kvorum.client.prompts.chat import endpoints
from kvorum.client.prompts.salts import unsaved_salt
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.documents import parse_json

Json: TypeAlias = dict[str, Any]

KEY: Final = "kvorum"
TRANSFER: Final = "kv_transfer_params"
XARGS: Final = "vllm_xargs"
TEXT_CHARS_MAX: Final = 16_384
"""Length of the parameters as JSON text. Valid ones fit even if every character is escaped."""
_PIN_FIELDS: Final = frozenset({"name", "pin_tokens", "pins", "ttl_s"})
_DISPENSABLE: Final = _PIN_FIELDS | {"account", "owner", "shared_tokens"}
"""Fields whose loss keeps no data longer than its owner wants."""


def merged_params(in_transfer: object, in_xargs: object) -> Json:
    """Return the fields of both places, either of which may be None.

    Raises:
        InvalidArgumentError: one is malformed, or they have different values for a field.
    """
    if isinstance(in_xargs, str):
        if len(in_xargs) > TEXT_CHARS_MAX:
            raise InvalidArgumentError(
                f"{XARGS}.{KEY} has {len(in_xargs)} characters",
                field=XARGS,
                limit=str(TEXT_CHARS_MAX),
            )
        in_xargs = parse_json(in_xargs, f"{XARGS}.{KEY}", XARGS)
    first, second = _object(in_transfer, f"{TRANSFER}.{KEY}"), _object(in_xargs, f"{XARGS}.{KEY}")
    for name in first.keys() & second.keys():
        if first[name] != second[name]:
            raise InvalidArgumentError(
                f"{TRANSFER} and {XARGS} have different values for {shown(name)}", field=KEY
            )
    return first | second


def kvorum_params(body: Mapping[str, Any]) -> Json:
    """Return the parameters of a `gathered` request."""
    return merged_params(_transfer(body).get(KEY), None)


def with_params(body: Json, params: Json) -> Json:
    """Return a `gathered` request that has these parameters."""
    return body | {TRANSFER: _transfer(body) | {KEY: params}}


def with_user(body: Json, users: Sequence[object]) -> Json:
    """Return a `gathered` request that the connector files under the first of `users`."""
    return with_params(body, kvorum_params(body) | {"user": users[0]}) if users else body


def has_pins(body: Mapping[str, Any]) -> bool:
    """Return whether a `gathered` request pins or unpins."""
    return bool(kvorum_params(body).keys() & _PIN_FIELDS)


def reaches_connector(body: Mapping[str, Any], path: str) -> bool:
    """Return whether vLLM passes a request's parameters on. For each beam, it makes new ones."""
    return endpoints.takes_params(path) and not body.get("use_beam_search")


def gathered(body: Json, path: str) -> Json:
    """Return a request with all its parameters in `kv_transfer_params`.

    Raises:
        InvalidArgumentError: see `merged_params`.
    """
    xargs = _xargs(body, path)
    # A rendered request has the object here, which vLLM overwrites with one at the top.
    if TRANSFER in xargs and endpoints.ends_with(path, endpoints.TOKENS):
        inner = _object(xargs.pop(TRANSFER), TRANSFER)
        body = _with_xargs(body, path, xargs) | {TRANSFER: inner | _transfer(body)}
    params = merged_params(_transfer(body).get(KEY), xargs.get(KEY))
    if KEY in xargs:
        del xargs[KEY]
        body = _with_xargs(body, path, xargs)
    return with_params(body, params) if params else body


def delivered(body: Json, path: str) -> Json:
    """Return what to send for a `gathered` request, so that its data is treated as it has asked.

    Where vLLM would drop its user or a limit on saving, its salt says that nothing is to be saved.

    Raises:
        InvalidArgumentError: vLLM would drop the salt too.
    """
    params = kvorum_params(body)
    if reaches_connector(body, path):
        if not params:
            return body
        text = json.dumps(params, separators=(",", ":"), default=str)
        return _with_xargs(body, path, _xargs(body, path) | {KEY: text})
    if not _restricts_saving(body):
        return body
    if not endpoints.takes_salt(path):
        raise undeliverable_error(shown(path))
    # Some of these endpoints refuse a field that they do not know.
    others = {name: value for name, value in _transfer(body).items() if name != KEY}
    sent = {name: value for name, value in body.items() if name != TRANSFER}
    sent["cache_salt"] = unsaved_salt(body.get("cache_salt"))
    return sent | {TRANSFER: others} if others else sent


def undeliverable_error(what: str) -> InvalidArgumentError:
    """Return the error for a request whose KV could outlive the erasure of its user."""
    return InvalidArgumentError(
        f"Kvorum cannot send a user or a limit on saving with {what}",
        field="user",
        hint="use the unwrapped client if its KV may be saved under no user",
    )


def _restricts_saving(body: Mapping[str, Any]) -> bool:
    """Return whether saving the request like any other could be wrong. An unknown key may."""
    params = {name: value for name, value in kvorum_params(body).items() if value is not None}
    if params.pop("save", True) is not True:
        return True
    return bool(params.keys() - _DISPENSABLE or _transfer(body).keys() - {KEY})


def _object(value: object, field: str) -> Json:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise InvalidArgumentError(
            f"{field} has type {type(value).__name__}", field=field, limit="an object"
        )
    return dict(value)


def _transfer(body: Mapping[str, Any]) -> Json:
    return _object(body.get(TRANSFER) or None, TRANSFER)


def _xargs(body: Json, path: str) -> Json:
    """Return a copy of what becomes the `extra_args` of vLLM's sampling parameters."""
    if endpoints.ends_with(path, endpoints.TOKENS):
        sampling = _object(body.get("sampling_params"), "sampling_params")
        return _object(sampling.get("extra_args"), "extra_args")
    return _object(body.get(XARGS) or None, XARGS)


def _with_xargs(body: Json, path: str, xargs: Json) -> Json:
    if endpoints.ends_with(path, endpoints.TOKENS):
        sampling = _object(body.get("sampling_params"), "sampling_params")
        return body | {"sampling_params": sampling | {"extra_args": xargs}}
    rest = {name: value for name, value in body.items() if name != XARGS}
    return rest | {XARGS: xargs} if xargs else rest
