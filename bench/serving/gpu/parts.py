"""The measurements on a GPU. In each round, every system gets the same requests."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from bench.serving import traffic
from bench.serving.gpu.servers import Engine
from bench.serving.gpu.shapes import Model
from bench.serving.report import Row
from bench.serving.systems import tree_cpu_s
from kvorum.tools.engine.process import EngineError

KVORUM: Final = "kvorum"
OFFLOAD: Final = "offload"
_ROUNDS_MIN: Final = 3
_TAIL_TOKENS: Final = 8
"""After a prompt's whole blocks, because vLLM always computes the last token."""
_AGENT_TURNS: Final = 3
"""Of each conversation in a round."""
_SETTLE_S: Final = 0.5
"""After a round of agents, for its last saves."""


class Scale(NamedTuple):
    """The sizes of the measurements. The lengths of hits and prefills are whole blocks."""

    hit_tokens: Sequence[int] = (32_768, 8_192, 2_048)
    hit_rounds: int = 9
    prefill_tokens: int = 32_768
    prefill_rounds: int = 7
    agent_rounds: int = 6
    conversations: int = 12
    clients: int = 4
    shape: traffic.Shape = traffic.Shape((8_192, 10_240), (96, 160), (32, 64), engines=1)
    slowdown: float = 1.0
    """Multiplies the time after which a measurement starts no more rounds."""


class System(NamedTuple):
    """A running engine, and the processes of its cache."""

    engine: Engine
    cache_pids: Sequence[int] = ()


@dataclass(slots=True)
class Comparison:
    """One measurement of all systems.

    Attributes:
        samples: each system's rounds. One that is not `valid` did not do what is being measured.
        errors: why a system has stopped taking part.
        figures: each system's medians over its valid rounds, and their ratios.
    """

    title: str
    model: str
    samples: dict[str, list[Row]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    figures: dict[str, Row] = field(default_factory=dict)

    def run(
        self,
        systems: Mapping[str, System],
        sample: Callable[[System, int], Row],
        rounds: int,
        budget_s: float,
    ) -> None:
        """Take the samples of a warm-up, which is round 0, and of up to `rounds` more."""
        self.samples = {name: [] for name in systems}
        deadline_s = time.monotonic() + budget_s
        for number in range(rounds + 1):
            if number > _ROUNDS_MIN and time.monotonic() > deadline_s:
                break
            for name in sorted(systems.keys() - self.errors.keys(), reverse=bool(number % 2)):
                try:
                    row = sample(systems[name], number)
                except EngineError as error:
                    self.errors[name] = error.message
                else:
                    if number:
                        self.samples[name].append(row)

    def summarize(self, derive: Callable[[Row], Row] = lambda _: {}) -> None:
        """Set `figures`. `derive` computes more of them from a system's medians."""
        for name, samples in self.samples.items():
            if valid := [row for row in samples if row["valid"]]:
                keys = [key for key in valid[0] if key != "valid"]
                medians = {key: statistics.median(row[key] for row in valid) for key in keys}
                self.figures[name] = derive(medians) | medians
            else:
                self.errors.setdefault(name, f"no round was valid; the last is {samples[-1:]}")
        if self.figures.keys() == {KVORUM, OFFLOAD}:
            ours, theirs = self.figures[KVORUM], self.figures[OFFLOAD]
            self.figures["ratio"] = {
                key: value / theirs[key] if value is not None and theirs[key] else None
                for key, value in ours.items()
            }


def prompt(tokens: int, text: str) -> list[int]:
    """Return random tokens that can be cached, and a tail. Prompts share no prefix."""
    return random.Random(f"{tokens} {text}").choices(traffic.TOKEN_IDS, k=tokens + _TAIL_TOKENS)


def lone_hits(model: Model, systems: Mapping[str, System], scale: Scale) -> Iterator[Comparison]:
    """Time hits in the connector's cache, each followed by the same hit in the GPU's."""
    for tokens in scale.hit_tokens:
        yield _lone_hit(model, systems, scale, tokens)


def _lone_hit(model: Model, systems: Mapping[str, System], scale: Scale, tokens: int) -> Comparison:
    request, kv_bytes = prompt(tokens, "hit"), tokens * model.token_bytes

    def sample(system: System, number: int) -> Row:
        engine = system.engine
        if number == 0:
            engine.save(request, kv_bytes)
        engine.empty_gpu_cache()
        hit, own = engine.load(request), engine.complete(request, 1)
        return {
            "valid": hit.cached_tokens == own.cached_tokens == tokens,
            "hit_ttft_s": hit.ttft_s,
            "gpu_ttft_s": own.ttft_s,
            "loaded_tokens": hit.cached_tokens,
        }

    def rate(medians: Row) -> Row:
        load_s = medians["hit_ttft_s"] - medians["gpu_ttft_s"]
        return {"gb_per_s": kv_bytes / load_s / 1e9 if load_s > 0 else None}

    result = Comparison(f"A lone hit of {tokens:,} tokens", model.name)
    budget_s = 20 if tokens == max(scale.hit_tokens) else 8
    result.run(systems, sample, scale.hit_rounds, budget_s * scale.slowdown)
    result.summarize(rate)
    return result


def agents(model: Model, systems: Mapping[str, System], scale: Scale) -> Iterator[Comparison]:
    """Continue conversations that fit in the connector's cache, but not in the GPU's."""
    turns = 1 + _AGENT_TURNS * scale.agent_rounds
    conversations = traffic.conversations(scale.conversations, turns, "agents", scale.shape)

    def sample(system: System, number: int) -> Row:
        engine = system.engine
        if number == 0:
            # One at a time, because either system may drop the saves of a burst.
            for first, *_ in conversations:
                engine.save(first.prompt, scale.shape.document_tokens[0] * model.token_bytes)
        end = 1 + number * _AGENT_TURNS
        requests = [
            conversation[max(end - _AGENT_TURNS, 0) : end] for conversation in conversations
        ]
        return _serve(system, requests, scale.clients)

    result = Comparison("Agents", model.name)
    result.run(systems, sample, scale.agent_rounds, 75 * scale.slowdown)
    result.summarize()
    yield result


def _serve(system: System, requests: Sequence[Sequence[traffic.Turn]], clients: int) -> Row:
    engine = system.engine
    engine.check_running()
    loaded = engine.loaded_tokens()
    engine_s, cache_s = tree_cpu_s([engine.pid]), tree_cpu_s(system.cache_pids)
    run = traffic.send(traffic.Router([engine]), requests, clients=clients)
    if run.errors:
        raise EngineError(f"{len(run.errors)} requests failed: {run.errors[0]}")
    time.sleep(_SETTLE_S)
    count, tokens = len(run.answered), sum(len(turn.prompt) for turn in run.answered)
    cpu = {
        "engine_cpu_s": (tree_cpu_s([engine.pid]) - engine_s) / count,
        "cache_cpu_s": (tree_cpu_s(system.cache_pids) - cache_s) / count,
    }
    shares = {
        "cached_share": run.cached_tokens / tokens,
        "loaded_share": (engine.loaded_tokens() - loaded) / tokens,
    }
    figures = {name: value for name, value in run.figures().items() if name != "failed"}
    return {"valid": True} | figures | shares | cpu


def saved_prefill(
    model: Model, systems: Mapping[str, System], scale: Scale
) -> Iterator[Comparison]:
    """Time the prefill of new prompts. A hit on each then shows that its save has ended."""
    tokens = scale.prefill_tokens

    def sample(system: System, number: int) -> Row:
        engine, request = system.engine, prompt(tokens, f"prefill {number}")
        computed = engine.save(request, tokens * model.token_bytes)
        for _ in range(2):  # an audit may shorten one hit
            engine.empty_gpu_cache()
            if (saved := engine.load(request).cached_tokens) == tokens:
                break
        return {
            "valid": saved == tokens and not computed.cached_tokens,
            "prefill_s": computed.ttft_s,
            "saved_tokens": saved,
        }

    result = Comparison(f"A saved prefill of {tokens:,} tokens", model.name)
    result.run(systems, sample, scale.prefill_rounds, 35 * scale.slowdown)
    result.summarize()
    yield result
