"""Stores prompts in bfloat16, or audits all of them with other batches and chunks.

`python -m tests.engines.vllm.audit_soak ROLE RELEASE ENDPOINT PROMPTS MODEL...` prints JSON
as its last line. RELEASE is the writer's. Every hit is audited, and the other defaults apply.
"""

import json
import random
import sys
from types import SimpleNamespace

import vllm

from kvorum.client.engines.shared.audit.sampler import AuditPolicy
from kvorum.client.engines.vllm.planning import lookups, policies
from kvorum.core import limits
from tests.engines.vllm.engine import metric, start
from tests.engines.vllm.models import tokens

BATCH = 5


def main(role, release, endpoint, count, *models):
    # A busy machine is no miss.
    limits.LOOKUP_BUDGET_S_DEFAULT = limits.LOOKUP_BUDGET_S_CAP = 30.0
    lookups._LOOKUP_WAIT_S_MAX = policies._LOAD_BASE_S = 30.0
    AuditPolicy.admit = lambda *_, **__: True
    lengths = random.Random(release).choices(range(260, 400), k=int(count))
    prompts = [tokens(length, f"{release} {at}") for at, length in enumerate(lengths)]
    steps = {"max_num_batched_tokens": 2048 if role == "writer" else 100, "max_num_seqs": BATCH}
    cluster, options = SimpleNamespace(endpoints=[endpoint]), {"compatible_release": release}
    stopped = 0
    for model in models:
        with start(model, cluster, options, dtype="bfloat16", **steps) as engine:
            for begin in range(0, len(prompts), BATCH):
                engine.generate_all(prompts[begin : begin + BATCH], max_tokens=1)
            stopped += engine.scheduler.auditor.must_stop
    result = {"version": vllm.__version__, "stopped": stopped}
    for name in ("match", "difference", "incomplete"):
        result[name] = metric("kvorum_client_audits_total", result=name)
    for name in ("closest", "farthest"):
        result[name] = metric("kvorum_client_audit_distance_max", layer=name)
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
