"""Reviews contract clauses against a legal text whose 1,024 tokens are pinned on the strong tier.

    pip install '.[transformers,prompts]'
    python examples/compliance_review.py

The workload, legal text included, is synthetic. Every request runs with and without the cache.
"""

from __future__ import annotations

import argparse
import json
import random
import time
from contextlib import ExitStack

from transformers import AutoModelForCausalLM, AutoTokenizer

from kvorum.cli import LocalCluster
from kvorum.client import Client, NamespacePolicy, prompts
from kvorum.client.engines.transformers import CachedGenerator, fingerprint_of

RECORDS = ["payment", "health", "location", "employment", "contact", "travel", "school", "tax"]
PREAMBLE = (
    "You review contracts against the regulation below. Answer with one word.\n\n"
    "This regulation applies to every controller and processor that keeps records about natural "
    "persons, wherever the records are stored. A contract may set stricter terms than these "
    "articles, but a clause that sets weaker terms is void. Periods begin on the day after the "
    "event to which they refer, and include weekends and public holidays. Where two articles "
    "apply to the same record, the stricter one prevails.\n"
)
LEGAL_TEXT = PREAMBLE + "".join(
    f"\nArticle {n}. Processing of {kind} records. (1) A controller shall not keep {kind} records "
    f"for longer than {6 * n} months after the purpose of their collection has ended. (2) The "
    "records shall be encrypted in storage and in transit, and every access shall be logged. "
    "(3) They may be passed to a processor only under a written agreement that names the purpose "
    f"and the place of processing. (4) A breach shall be reported within {12 * n} hours of its "
    "discovery. (5) On request, the person concerned shall receive a copy free of charge.\n"
    for n, kind in enumerate(RECORDS, 1)
)
CLAUSE = (
    "Clause: The supplier keeps {kind} records for {months} months after the end of the contract "
    "and reports any breach within {hours} hours.\nIs this clause compliant, yes or no?"
)


def run(stack: ExitStack, endpoints: str | None, name: str, requests: int) -> dict[str, float]:
    """Review the clauses and return the measurements."""
    addresses = endpoints or stack.enter_context(LocalCluster()).endpoints
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32").eval()
    fingerprint = fingerprint_of(model, tokenizer)
    client = Client(
        addresses,
        namespace=f"compliance-{fingerprint.digest().hex()[:16]}",
        fingerprint=fingerprint,
        policy=NamespacePolicy(tier="strong"),
    )
    stack.enter_context(client).connect()
    generator = stack.enter_context(CachedGenerator(model, client, tokenizer=tokenizer))
    pins = prompts.PinnedPrefixes(stack.enter_context(prompts.PromptStore(addresses)), client)

    parts = [prompts.Static(LEGAL_TEXT), prompts.Dynamic(CLAUSE)]
    template = prompts.PromptTemplate(parts, tokenizer, chat=True)
    start = time.perf_counter()
    pinned = template.pin(
        pins, "regulation", prefill=generator.prefill, extras=generator.key_extras()
    )
    seconds = {False: 0.0, True: time.perf_counter() - start}

    rng, cached_tokens, prompt_tokens, identical = random.Random(0), 0, 0, 0  # noqa: S311
    clauses = [
        {"kind": rng.choice(RECORDS), "months": rng.randint(1, 60), "hours": rng.randint(1, 99)}
        for _ in range(requests)
    ]
    for prompt in template.render_batch(clauses):
        answers = {}
        for cached in (False, True):
            answers[cached] = generator.generate(prompt.tokens, max_new_tokens=2, cached=cached)
            seconds[cached] += answers[cached].total_s
        cached_tokens += answers[True].cached_tokens
        prompt_tokens += answers[True].prompt_tokens
        identical += answers[True].tokens == answers[False].tokens
    return {
        "requests": requests,
        "identical_answers": identical,
        "pinned_tokens": pinned,
        "hit_ratio": cached_tokens / prompt_tokens,
        "latency_ratio": seconds[False] / seconds[True],
    }


def main() -> None:
    """Run the workload and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--endpoints", help="HOST:PORT,...; by default a cluster is started")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--requests", type=int, default=30)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if arguments.requests < 1:
        parser.error("--requests must be at least 1")
    with ExitStack() as stack:
        result = run(stack, arguments.endpoints, arguments.model, arguments.requests)
    print(
        json.dumps(result)
        if arguments.json
        else "\n".join(f"{x}: {y:.4g}" for x, y in result.items())
    )


if __name__ == "__main__":
    main()
