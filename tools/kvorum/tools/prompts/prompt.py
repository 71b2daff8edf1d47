"""A prompt as a user names it, and the namespace and tokens that it stands for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

import msgspec

from kvorum.client import AsyncAdmin, KeyExtras
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.core.errors import NamespaceNotFoundError
from kvorum.tools.connection import ConnectionOptions, resolve_namespace, run_admin
from kvorum.tools.errors import UsageError
from kvorum.tools.prompts.keys import KeyScheme, PromptKeys
from kvorum.tools.prompts.request import SavedRequest
from kvorum.tools.prompts.server import EngineServer


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """Token ids, or a request that `server` turns into tokens.

    Attributes:
        namespace: its name or a served name; None for that of the server's model.
        request: with `tokens`, it has no prompt.
        is_text: see `SavedRequest.probes`.
        extras: the adapter and the media. The salt is in `request`.
        file_stem: of the file that it came from.
    """

    namespace: str | None
    server: EngineServer | None = None
    tokens: list[int] | None = None
    request: SavedRequest = field(default_factory=SavedRequest, repr=False)
    is_text: bool = False
    extras: KeyExtras = field(default_factory=KeyExtras)
    file_stem: str = ""

    @property
    def has_request(self) -> bool:
        """Whether it has messages or text."""
        return self.request.messages is not None or self.request.prompt is not None

    def without_turns(self) -> Prompt:
        """See `SavedRequest.without_turns`. Text and token ids are the operator's own choice."""
        if self.is_text or not self.has_request:
            return self
        return replace(self, request=self.request.without_turns())

    def digest(self) -> str:
        """Identify what `prefixes` returns, in a way that outlasts a change of the template."""
        request = self.request
        if self.has_request:
            request = request.probes(is_text=self.is_text)[-1][1]
        body = msgspec.structs.replace(request, model=None).body()
        return digest(self.tokens, body, self.extras)[:8]

    def resolved(self, connection: ConnectionOptions) -> Prompt:
        """Return it with its namespace's own name, and the server's name of its model.

        Raises:
            UsageError: the model is unknown or ambiguous.
            NamespaceNotFoundError: no engine has reported the server's model.
        """
        name, request = self.namespace, self.request
        if self.server is not None:
            served = {model.id: model.parent for model in self.server.models()}
            model = request.model or next(iter(served), "")
            if model not in served:
                raise UsageError(
                    f"{self.server.url} does not serve the model {model!r}",
                    field="model",
                    limit=", ".join(served),
                )
            if served[model] and not self.extras.adapter:
                raise UsageError(
                    f"{model} is a LoRA adapter, whose identity only the engine knows",
                    field="model",
                    hint="a request can pin its own prefix, with kv_transfer_params",
                )
            request = msgspec.structs.replace(request, model=model)
            name = name or _namespace_serving(connection, [x for x in served if not served[x]])
        if name is None:
            raise UsageError("the model is missing", field="--url", limit="--url or --namespace")
        return replace(self, namespace=resolve_namespace(connection, name), request=request)

    def scheme(self, connection: ConnectionOptions, tenant: str = "") -> KeyScheme:
        """Return how engines name a prompt that is `resolved`. An operator names the `tenant`.

        Every command that takes a prompt derives its keys from this.
        """
        name = str(self.namespace)
        info = run_admin(connection, lambda admin: admin.namespace(name, tenant=tenant))
        models = [x for x in run_admin(connection, AsyncAdmin.models) if tenant in ("", x.tenant)]
        layout = next((model.key_layout for model in models if model.namespace == name), "")
        extras = replace(self.extras, cache_salt=self.request.cache_salt or None)
        scheme = KeyScheme(name, info.fingerprint, layout, extras, self.request.tags)
        if self.server and not scheme.is_vllm:
            raise UsageError(f"{name} is not a namespace of vLLM", field="--namespace")
        return scheme

    @contextmanager
    def keys(self, connection: ConnectionOptions) -> Iterator[PromptKeys]:
        """Open the namespace of a prompt that is `resolved`."""
        scheme = self.scheme(connection)
        with connection.opened(str(self.namespace), scheme.fingerprint, create=False) as client:
            yield PromptKeys(client, scheme)

    def require_server(self) -> EngineServer:
        """Return the server; raises `UsageError` without one."""
        if self.server is None:
            raise UsageError(
                "only the server knows the tokens of a request or text",
                field="--url",
                hint="pass its URL, such as --url http://localhost:8000",
            )
        return self.server

    def prefixes(self, tokens_of: Callable[[SavedRequest], list[int]]) -> list[list[int]]:
        """Return the tokens that later requests share with the request, the longest last."""
        prefixes = []
        for pair in self.request.probes(is_text=self.is_text):
            first, second = map(tokens_of, pair)
            prefixes.append(first[: common_prefix(first, second)])
        return prefixes


def _namespace_serving(connection: ConnectionOptions, names: list[str]) -> str:
    """Prefer the namespace whose engines run to those of earlier weights or releases."""
    models = [x for x in run_admin(connection, AsyncAdmin.models) if set(x.names) & set(names)]
    if not models:
        raise NamespaceNotFoundError(
            f"no engine of this tenant has reported the model {' or '.join(names)}",
            hint="check that the server uses Kvorum with this cluster and token, or pass "
            "--namespace",
        )
    found = [x.namespace for x in models if x.engines] or [x.namespace for x in models]
    if len(found) > 1:
        raise UsageError(
            f"{len(found)} namespaces serve the model: {', '.join(found)}",
            field="--namespace",
            hint="pass the one that the server has logged at its start",
        )
    return found[0]
