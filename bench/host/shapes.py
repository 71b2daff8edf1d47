"""The engines that the benchmark puts on a host with eight GPUs."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.tools.plan.rates import Route


class Shape(NamedTuple):
    """The engines of one host.

    Attributes:
        route: the entry of the plan's table that this shape measures.
        ranks: the workers of one engine.
        rank_token_bytes: the KV per token of one worker.
    """

    route: Route
    engines: int
    ranks: int
    rank_token_bytes: int

    @property
    def replicas(self) -> int:
        """The ranks that hold the same KV."""
        return self.ranks if self.route is Route.LATENT else 1

    @property
    def token_bytes(self) -> int:
        """The distinct KV per token of one engine."""
        return self.rank_token_bytes * self.ranks // self.replicas


SHAPES: Final = {
    "llama-3-8b": Shape(Route.DIRECT, engines=8, ranks=1, rank_token_bytes=128 << 10),
    "llama-3-70b": Shape(Route.DIRECT, engines=1, ranks=8, rank_token_bytes=40 << 10),
    "deepseek-v3": Shape(Route.LATENT, engines=1, ranks=8, rank_token_bytes=61 * 576 * 2),
}
