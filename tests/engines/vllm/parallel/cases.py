"""The checks, and the deployments that each runs on."""

import contextlib
import functools
from pathlib import Path
from typing import NamedTuple

import pytest
import vllm

from kvorum.cli import LocalCluster
from tests.engines.vllm.models import tokens
from tests.engines.vllm.parallel.deployments import PAGE_TOKENS, Deployment
from tests.engines.vllm.parallel.engine import Engine, Served
from tests.engines.vllm.parallel.processes import Forked, RemoteError
from tests.engines.vllm.parallel.worker import Worker

HOSTS = ("host-0", "host-1")
STORED = 1024
"""Where a block of every deployment ends."""
FIRST, SECOND, THIRD = (tokens(STORED + 30, seed) for seed in range(3))
PINNED = 512


class Released(NamedTuple):
    """What an engine of `release` has left: its namespace, and the keys that it has pinned."""

    namespace: str
    pinned: list[bytes]


class Rig(NamedTuple):
    """Starts the engines of one case, which shares no KV with other cases."""

    cluster: LocalCluster
    directory: Path
    case: str
    released: Released | None = None

    @contextlib.contextmanager
    def engine(self, deployment, hosts=HOSTS):
        """Yield a function that calls a method of a new `Engine`."""
        options = {"endpoints": self.cluster.endpoints[0], "format": deployment.format}
        with started(deployment, self.directory, self.case, hosts, options) as engine:
            expect(engine(Engine.format), format_of(deployment))
            yield engine

    def store(self, deployment, *prompts, hosts=HOSTS):
        """Have an engine compute prompts, of which it must load nothing."""
        with self.engine(deployment, hosts) as writer:
            for prompt in prompts:
                expect(writer(Engine.serve, prompt), correct(0))


@contextlib.contextmanager
def started(deployment, directory, case, hosts, options):
    """See `Rig.engine`. `options` are those of the connector that differ between releases."""
    common = {
        "weights_revision": case,
        "break_even": False,  # marks take no time to compute
        "memory_bytes": 4 << 20,
        "request_params": True,
        "canonical_layout": deployment.canonical_layout,
    }
    config = deployment.config(directory, common | options)
    process = Forked(lambda: Engine(deployment, config, directory, hosts[: deployment.hosts]))
    try:
        process.call(Engine.start)
        yield process.call
        process.call(Engine.close)
    finally:
        process.kill()


def format_of(deployment):
    has_one_group = deployment.model in ("ordinary", "latent", "sparse")
    is_default = deployment.format == "auto" and not deployment.canonical_layout
    return "blocks" if has_one_group and is_default else "rows"


def hit_tokens(deployment):
    """With a draft model, an engine that stores blocks computes the last page again."""
    return STORED - PAGE_TOKENS * deployment.dcp if deployment.has_mtp else STORED


def correct(*cached):
    return Served(list(cached), wrong={})


def expect(actual, expected):
    assert actual == expected, f"expected {expected}, got {actual}"


def swap_parts(engine, deployment):
    """Make an engine store KV in the wrong place, and return the ranks that a hit must fail on."""
    if deployment.dcp > 1:
        first, last = 0, deployment.pcp * deployment.tp - 1
    elif deployment.tp > 1 and deployment.kinds & {"heads", "state"}:
        first, last = 0, deployment.tp - 1
    else:  # the ranks of a stage have equal KV
        engine(Engine.on_all_ranks, Worker.swap_blocks)
        return list(range(deployment.ranks))
    copies = deployment.pcp if deployment.dcp == 1 else 1
    ranks = []
    for offset in range(0, copies * deployment.tp, deployment.tp):
        engine(Engine.on_rank, offset + first, Worker.compute_as, offset + last)
        engine(Engine.on_rank, offset + last, Worker.compute_as, offset + first)
        ranks += [offset + first, offset + last]
    return ranks


def restores(rig, deployment):
    """A second engine has the right bytes on every rank, and the check notices swapped parts.

    Its hosts are in the opposite order, so each rank loads from another host's node.
    """
    with rig.engine(deployment) as writer:
        expect(writer(Engine.serve, FIRST), correct(0))
        swapped_ranks = swap_parts(writer, deployment)
        expect(writer(Engine.serve, SECOND), correct(0))
    with rig.engine(deployment, HOSTS[::-1]) as reader:
        expect(reader(Engine.serve, FIRST), correct(STORED))
        swapped = reader(Engine.serve, SECOND)
    expect((swapped.cached, list(swapped.wrong)), ([STORED], swapped_ranks))


def restores_state_of_last_stage(rig, deployment):
    """The scheduler of 0.35 overlooks that state, so the connector refuses the engine."""
    if vllm.__version_tuple__[:2] != (0, 35):
        restores(rig, deployment)
        return
    with pytest.raises(RemoteError, match="first pipeline stage"):
        rig.store(deployment)


def restores_within_a_page(rig, deployment):
    """With DCP, a prompt's last state may be in the middle of a page of attention."""
    prompt = tokens(STORED + PAGE_TOKENS + 30, "within")
    longer = prompt + tokens(512, "next turn")
    with rig.engine(deployment) as writer:
        expect(writer(Engine.serve, prompt), correct(0))
        expect(writer(Engine.serve, longer).wrong, {})
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, prompt), correct(STORED))
        # This load continues vLLM's own hit, which ends within a page.
        expect(reader(Engine.serve, longer), correct(STORED + 512))


def restores_with_draft(cached, rig, deployment):
    """The draft's KV is right too, even if the token after the stored blocks is another one."""
    rig.store(deployment, FIRST, SECOND)
    with rig.engine(deployment) as reader:
        same = reader(Engine.serve, FIRST)
        diverged = reader(Engine.serve, SECOND[:STORED] + THIRD[STORED:])
    expect((*same.cached, *diverged.cached), cached)
    expect(same.wrong, {})
    stale = {}
    if diverged.cached == [STORED]:
        # Before 0.33, a draft that has no group of its own may get one stale token.
        last = deployment.ranks - 1
        stale[last] = [name for name, layer in deployment.layers(last).items() if layer.is_draft]
    expect(diverged.wrong, stale)


def separates_token_splits(rig, deployment):
    """Engines that differ only in their DCP size or interleaving never load each other's KV."""
    for change in ({}, {"dcp": 1}, {"dcp": 4}, {"interleave": PAGE_TOKENS}):
        rig.store(deployment._replace(**change), FIRST)
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, FIRST), correct(STORED))


def resumes_after_preemption(rig, deployment):
    """A request that has lost its pages loads its KV, and so does a second engine."""
    page_tokens = PAGE_TOKENS * deployment.dcp
    with rig.engine(deployment) as engine:
        prompt = tokens(STORED + page_tokens - 4, "preempted")
        resumed = engine(Engine.serve_preempted, prompt, 12)
    expect(resumed.wrong, {})
    # The page that its generated tokens have filled may be saved in time.
    assert resumed.cached[0] - hit_tokens(deployment) in (0, page_tokens), resumed
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, prompt), correct(hit_tokens(deployment)))


def recomputes_after_failed_load(rig, deployment):
    """If the first rank of the second host cannot load, all ranks compute the prompt."""
    rig.store(deployment, FIRST, SECOND)
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, FIRST), correct(hit_tokens(deployment)))
        reader(Engine.on_rank, deployment.ranks // 2, Worker.fail_loads)
        expect(reader(Engine.serve, SECOND), correct(0))


def recomputes_after_lost_host(rig, deployment):
    """The loss of one of the writer's hosts is a miss, and the reader keeps serving."""
    lost = rig.cluster.add_host()
    try:
        hosts = (lost, HOSTS[1]) if format_of(deployment) == "blocks" else (HOSTS[0], lost)
        rig.store(deployment, FIRST, SECOND, hosts=hosts)
        with rig.engine(deployment) as reader:
            expect(reader(Engine.serve, FIRST), correct(hit_tokens(deployment)))
            rig.cluster.kill(lost)
            expect(reader(Engine.serve, SECOND), correct(0))
            expect(reader(Engine.serve, THIRD), correct(0))
        with rig.engine(deployment) as reader:
            expect(reader(Engine.serve, THIRD), correct(hit_tokens(deployment)))
    finally:
        rig.cluster.remove_host(lost)


def stores_on_nodes(nodes, rig, deployment):
    """The parts of every row or block are on these nodes, in order."""
    with rig.engine(deployment) as writer:
        expect(writer(Engine.serve, FIRST), correct(0))
        holders = writer(Engine.holders, FIRST)
    assert holders
    expect(holders, [[node] for node in nodes] * (len(holders) // len(nodes)))


def survives_resets(rig, deployment):
    """A reset in any step of a save or load corrupts neither a later load nor the stored KV."""
    unsaved = {steps: tokens(len(FIRST), f"reset {steps}") for steps in range(1, 6)}
    rig.store(deployment, FIRST, SECOND)
    with rig.engine(deployment) as engine:
        for steps, prompt in unsaved.items():
            expect(engine(Engine.serve_around_reset, prompt, steps, FIRST), correct(0, STORED))
            expect(engine(Engine.serve_around_reset, SECOND, steps, FIRST), correct(STORED, STORED))
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, *unsaved.values()).wrong, {})


def follows_weight_update(rig, deployment):
    """After an update of one rank on the second host, only engines with that update share KV."""
    for cached in (0, STORED):
        with rig.engine(deployment) as engine:
            expect(engine(Engine.serve, FIRST), correct(cached))
            engine(Engine.update_weights, deployment.ranks - 1)
            expect(engine(Engine.serve, FIRST), correct(cached))


def audits_every_host(rig, deployment):
    """An audit accepts right KV, and notices if one rank on the second host computes other KV."""
    rig.store(deployment, FIRST, SECOND)
    with rig.engine(deployment) as reader:
        expect(reader(Engine.audit, FIRST), [False])
        reader(Engine.on_rank, deployment.ranks - 1, Worker.change_kernel)
        expect(reader(Engine.audit, SECOND), [True])


def restores_at_other_sizes(sizes, rig, deployment):
    """With `canonical_layout`, each tensor-parallel size loads what the one before has stored."""
    prompts = [tokens(len(FIRST), f"size {size}") for size in sizes]
    rig.store(deployment, FIRST)
    for size, stored, new in zip(sizes, [FIRST, *prompts], prompts, strict=False):
        with rig.engine(deployment._replace(tp=size)) as engine:
            expect(engine(Engine.serve, stored, new), correct(STORED, 0))


def restores_with_more_ranks_than_heads(rig, deployment):
    """Before 0.36 the fingerprint counts each copy of a head, so other sizes miss."""
    if vllm.__version_tuple__[:2] >= (0, 36):
        restores_at_other_sizes([2 * deployment.heads, 1], rig, deployment)
    else:
        wide = deployment._replace(tp=2 * deployment.heads)
        restores_at_other_sizes([wide.tp], rig, wide)


def keeps_siblings_from_a_partial_load(rig, deployment):
    """No request gets the pages of attention that another has loaded before their state."""
    siblings = [FIRST, FIRST[:STORED] + THIRD[STORED:], FIRST[:512] + THIRD[512:]]
    rig.store(deployment, FIRST)
    with rig.engine(deployment) as reader:
        early, served = reader(Engine.serve_during_load, FIRST, siblings)
    expect(early, [None, None, None, 0])
    expect(served, correct(STORED, STORED, STORED, 0))


def restores_within_a_prompt(cached, rig, deployment):
    """A prompt that leaves a stored one hits up to the last checkpoint that vLLM would retain."""
    if deployment.retention and "state" in deployment.kinds and vllm.__version_tuple__[1] >= 36:
        with pytest.raises(RemoteError, match="retention"):
            rig.store(deployment)
        return
    rig.store(deployment, FIRST)
    with rig.engine(deployment) as reader:
        expect(reader(Engine.serve, FIRST[:880] + THIRD[880:]), correct(cached))


def store_for_upgrade(engine):
    """Run on an engine of `release`, before `restores_after_upgrade`."""
    expect(engine(Engine.serve, FIRST), correct(0))
    served, pinned = engine(Engine.pin, SECOND, PINNED)
    expect(served, correct(0))
    return Released(engine(Engine.namespace), pinned)


def restores_after_upgrade(rig, deployment, *, changes=(), cached=(STORED, PINNED)):
    """Whole rows restore every byte and keep their pins. The engine after that needs only parts."""
    deployment = deployment._replace(**dict(changes))
    prompts = FIRST, SECOND[: PINNED + 20] + THIRD[PINNED + 20 :]
    with rig.engine(deployment, HOSTS[::-1]) as reader:
        expect(reader(Engine.namespace), rig.released.namespace)
        expect(reader(Engine.serve, *prompts), correct(*cached))
    with rig.engine(deployment) as reader:
        reader(Engine.on_all_ranks, Worker.fail_whole_rows)
        expect(reader(Engine.serve, *prompts), correct(cached[0], cached[0]))
        assert reader(Engine.are_pinned, rig.released.pinned)


def _cases(prefix, check, **deployments):
    return {f"{prefix}_{name}": (check, deployment) for name, deployment in deployments.items()}


def _draft_case(deployment, cached, *, until_0_34=None, until_0_32=None):
    """`cached` has the hits of an equal and of a diverging prompt.

    Since 0.35 a row's name covers the next token. Earlier releases leave out the last row instead.
    """
    release = vllm.__version_tuple__[:2]
    if until_0_32 and release <= (0, 32):
        cached = until_0_32
    elif until_0_34 and release <= (0, 34):
        cached = until_0_34
    return functools.partial(restores_with_draft, cached), deployment._replace(has_mtp=True)


def _upgrade_case(deployment, **changes):
    """The upgraded engine has the `changes`."""
    return functools.partial(restores_after_upgrade, changes=changes), deployment


def _retention_case(model, retention, cached):
    deployment = Deployment(model, tp=2, retention=retention)
    return functools.partial(restores_within_a_prompt, cached), deployment


_SPARSE = Deployment("sparse", tp=2, cache_dtype="fp8")
_LATENT = Deployment("latent", tp=2, cache_dtype="fp8")
_COMPRESSED = Deployment("compressed", tp=2, hosts=2, cache_dtype="fp8")
_BLOCKS = _SPARSE._replace(dcp=2, hosts=2)
_STATE = Deployment("state", tp=4, hosts=2)
_STAGES = Deployment("window", pp=2, hosts=2)
_SPARSE_STAGES = _SPARSE._replace(tp=1, pp=2, hosts=2)
_CANONICAL = Deployment("window", tp=2, heads=4, canonical_layout=True)
_CANONICAL_HND = _CANONICAL._replace(layer_layout="LBHNC")
_CANONICAL_LATENT = _SPARSE._replace(canonical_layout=True)
_WITH_MTP = {
    "latent": _LATENT._replace(hosts=2, has_mtp=True),
    "sparse": _BLOCKS._replace(has_mtp=True),
}

CASES = {
    # As vLLM's recipes deploy the largest models.
    **_cases(
        "published",
        restores,
        sparse=_SPARSE._replace(tp=8),
        sparse_two_hosts=_SPARSE._replace(tp=16, hosts=2),
        sparse_dcp=_SPARSE._replace(tp=8, dcp=8),
        state=Deployment("state", tp=8),
        state_dcp=Deployment("state", tp=8, dcp=2),
        state_two_hosts=Deployment("state", tp=16, hosts=2),
        state_ray=Deployment("state", tp=8, backend="ray"),
        compressed_two_hosts=_COMPRESSED._replace(tp=16),
    ),
    **_cases(
        "dcp",
        restores,
        ordinary=Deployment("ordinary", tp=4, dcp=2, interleave=16),
        latent=Deployment("latent", tp=2, dcp=2, hosts=2),
        latent_state=Deployment("latent_state", tp=4, dcp=4, hosts=2),
    ),
    "dcp_state_within_page": (restores_within_a_page, Deployment("state", tp=2, dcp=2, hosts=2)),
    **_cases(
        "pcp",
        restores,
        ordinary=Deployment("ordinary", tp=2, pcp=2, hosts=2),
        latent=_LATENT._replace(pcp=2),
        dcp=_LATENT._replace(pcp=2, dcp=2),
        dcp_all_ranks=_LATENT._replace(pcp=2, dcp=4, hosts=2),
        rows=_LATENT._replace(pcp=2, format="rows"),
        dcp_rows=_LATENT._replace(pcp=2, dcp=2, hosts=2, format="rows"),
    ),
    **_cases(
        "stages",
        restores,
        window=_STAGES._replace(tp=2),
        state=Deployment("state", tp=2, pp=2, hosts=2),
        window_first=Deployment("window_first", tp=2, pp=2, hosts=2),
        compressed=_COMPRESSED._replace(pp=2),
    ),
    **_cases(
        "stages",
        restores_state_of_last_stage,
        state_last=Deployment("state_last", pp=2, hosts=2),
        state_last_one_host=Deployment("state_last", pp=2),
    ),
    **_cases(
        "ray",
        restores,
        sparse=_SPARSE._replace(tp=4, hosts=2, backend="ray"),
        state=_STATE._replace(tp=2, pp=2, backend="ray"),
        compressed=_COMPRESSED._replace(backend="ray"),
    ),
    "mtp_latent": _draft_case(_LATENT, (960, 960)),
    "mtp_sparse_dcp": _draft_case(_BLOCKS, (896, 896)),
    "mtp_stages": _draft_case(_SPARSE_STAGES, (960, 960)),
    "mtp_stages_rows": _draft_case(
        _SPARSE_STAGES._replace(format="rows"),
        (1024, 896),
        until_0_34=(896, 896),
        until_0_32=(1024, 1024),
    ),
    "mtp_compressed": _draft_case(_COMPRESSED, (1024, 0), until_0_34=(768, 768)),
    "mtp_state_dcp": _draft_case(
        _BLOCKS._replace(model="latent_state"), (1024, 0), until_0_34=(896, 896)
    ),
    **_cases(
        "splits",
        separates_token_splits,
        blocks=_LATENT._replace(tp=4, dcp=2),
        rows=Deployment("state", tp=4, dcp=2),
    ),
    **_cases("preemption", resumes_after_preemption, **_WITH_MTP, state=_STATE, stages=_STAGES),
    **_cases(
        "failed_load",
        recomputes_after_failed_load,
        **_WITH_MTP,
        state=_STATE,
        compressed=_COMPRESSED,
    ),
    "nodes_blocks": (functools.partial(stores_on_nodes, HOSTS[:1]), _BLOCKS),
    "nodes_rows": (functools.partial(stores_on_nodes, sorted(2 * HOSTS)), _STATE),
    **_cases("reset", survives_resets, one_host=Deployment("window", tp=2), two_hosts=_STAGES),
    **_cases("weight_update", follows_weight_update, blocks=_BLOCKS, rows=_STATE),
    **_cases("audit", audits_every_host, blocks=_BLOCKS, state=_STATE, stages=_STAGES),
    **_cases("lost_host", recomputes_after_lost_host, **_WITH_MTP, rows=_STATE),
    **_cases(
        "canonical",
        functools.partial(restores_at_other_sizes, [4, 1, 2]),
        nhd=_CANONICAL,
        hnd=_CANONICAL_HND,
        latent=_CANONICAL_LATENT,
    ),
    "canonical_replicas": (restores_with_more_ranks_than_heads, _CANONICAL._replace(heads=2)),
    **_cases(
        "siblings",
        keeps_siblings_from_a_partial_load,
        state=Deployment("state", tp=2),
        window=Deployment("window", tp=2),
    ),
    "retention_default": _retention_case("window", 0, cached=0),
    "retention_window": _retention_case("window", 512, cached=512),
    "retention_window_dense": _retention_case("window", None, cached=768),
    "retention_state": _retention_case("state", 512, cached=512),
    "retention_state_dense": _retention_case("state", None, cached=768),
    **_cases(
        "upgrade",
        restores_after_upgrade,
        one_rank=Deployment("window", heads=2),
        full_attention=Deployment("ordinary", tp=2, heads=4, format="rows"),
        uneven=Deployment("uneven", tp=2, heads=4, layer_layout="LBHNC"),
        chunks=Deployment("chunks"),
        state=Deployment("state", tp=2),
        padded_state=Deployment("padded_state", heads=2, kernel_tokens=16),
        latent=_SPARSE._replace(format="rows"),
        latent_two_hosts=_LATENT._replace(tp=4, hosts=2, format="rows"),
        two_hosts=_STATE,
        ray=Deployment("latent_state", tp=2, hosts=2, backend="ray"),
        stages=Deployment("window_first", tp=2, pp=2),
        stages_two_hosts=Deployment("uneven", pp=2, hosts=2),
        dcp=Deployment("latent_state", tp=2, dcp=2),
        pcp=_LATENT._replace(tp=1, pcp=2, hosts=2, format="rows"),
        packed=_COMPRESSED._replace(hosts=1),
        packed_stages=_COMPRESSED._replace(pp=2),
        packed_heads=Deployment("window", heads=2, layer_layout="BLNHC"),
    ),
    "upgrade_draft": (
        functools.partial(
            restores_after_upgrade,
            cached=(STORED, 256) if vllm.__version_tuple__[:2] >= (0, 35) else (768, 256),
        ),
        _COMPRESSED._replace(tp=1, hosts=1, has_mtp=True),
    ),
    "upgrade_canonical_nhd": _upgrade_case(_CANONICAL, tp=4),
    "upgrade_canonical_nhd_fewer": _upgrade_case(_CANONICAL._replace(tp=4), tp=2),
    "upgrade_canonical_hnd": _upgrade_case(_CANONICAL_HND, tp=4),
    "upgrade_canonical_hnd_fewer": _upgrade_case(_CANONICAL_HND, tp=1),
    "upgrade_canonical_replicas": _upgrade_case(_CANONICAL._replace(tp=4, heads=2)),
    "upgrade_canonical_latent": _upgrade_case(_CANONICAL_LATENT, tp=1),
    "upgrade_canonical_ray": _upgrade_case(_CANONICAL_LATENT._replace(tp=1, backend="ray")),
}
"""Each case's check and deployment. `release` runs first for those that are named upgrade."""
