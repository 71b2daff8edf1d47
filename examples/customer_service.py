"""A support assistant: a pinned handbook, a cached order lookup, and a conversation index.

    pip install '.[transformers,prompts]'
    python examples/customer_service.py

The workload is synthetic. Every request runs with and without the cache.
"""

from __future__ import annotations

import argparse
import json
import random
import time
from contextlib import ExitStack

from transformers import AutoModelForCausalLM, AutoTokenizer

from kvorum.cli import LocalCluster
from kvorum.client import Client, prompts
from kvorum.client.engines.transformers import CachedGenerator, fingerprint_of

PRODUCTS = "kettle toaster blender lamp monitor keyboard router camera speaker printer fan drill"
HANDBOOK = "You are the support assistant of a web shop. Answer in one sentence.\n" + "".join(
    f"\nPolicy for the {product}. A customer may return the {product} within {14 + 2 * n} days of "
    f"delivery if it is complete and undamaged. The warranty lasts {1 + n % 3} years and covers "
    "defects in material and assembly, but not wear, accidents or repairs by third parties. "
    f"Standard delivery takes {2 + n % 4} working days and express delivery costs {5 + n} euros. "
    "If the parcel arrives damaged, ask for a photo and offer a replacement or a full refund. "
    f"Refunds reach the original means of payment within {3 + n % 5} working days. Spare parts "
    f"are available for {4 + n % 4} years. Pass any report of smoke, heat or injury to a person "
    "at once, and tell the customer to stop using the product.\n"
    for n, product in enumerate(PRODUCTS.split())
)
QUESTIONS = ("Where is my order?", "Can I still return it?", "How long is the warranty?")


def order_status(customer: int) -> dict[str, str]:
    """Stand in for a query of the order database."""
    return {"product": PRODUCTS.split()[customer], "status": ("packed", "delivered")[customer % 2]}


def run(stack: ExitStack, endpoints: str | None, name: str, requests: int) -> dict[str, float]:
    """Answer the requests and return the measurements."""
    addresses = endpoints or stack.enter_context(LocalCluster()).endpoints
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32").eval()
    fingerprint = fingerprint_of(model, tokenizer)
    namespace = f"support-{fingerprint.digest().hex()[:16]}"
    client = stack.enter_context(Client(addresses, namespace=namespace, fingerprint=fingerprint))
    generator = stack.enter_context(CachedGenerator(model, client, tokenizer=tokenizer))
    store = stack.enter_context(prompts.PromptStore(addresses))
    pins = prompts.PinnedPrefixes(store, client)
    conversations = prompts.ConversationIndex(pins)
    schema = {"type": "object", "required": ["product", "status"]}
    cached_status = prompts.ToolCache(store).cached(ttl_s=60, schema=schema)(order_status)
    client.connect()
    store.connect()

    template = prompts.PromptTemplate(
        [
            prompts.Dynamic("Time: {now}. Customer: {customer}.\n"),  # rendered after the handbook
            prompts.Static(HANDBOOK),
            prompts.Dynamic("Last order: {product}, {status}.\n{question}"),
        ],
        tokenizer,
        chat=True,
    )
    extras, start = generator.key_extras(), time.perf_counter()
    pinned = template.pin(pins, "handbook", prefill=generator.prefill, extras=extras)
    seconds = {False: 0.0, True: time.perf_counter() - start}
    ttft_s = seconds.copy()

    rng, cached_tokens, prompt_tokens, identical = random.Random(0), 0, 0, 0  # noqa: S311
    for number in range(requests):
        customer = rng.randrange(len(PRODUCTS.split()))
        values = {"now": time.ctime(), "customer": customer, "question": rng.choice(QUESTIONS)}
        answers = {}
        for cached in (False, True):
            start = time.perf_counter()
            prompt = template.render(
                **values, **(cached_status if cached else order_status)(customer)
            )
            answer = answers[cached] = generator.generate(
                prompt.tokens, max_new_tokens=16, cached=cached
            )
            if cached:
                tokens = [*prompt.tokens, *answer.tokens]
                conversations.record(str(customer), str(number), tokens, extras=extras)
            seconds[cached] += time.perf_counter() - start
            ttft_s[cached] += answer.ttft_s
        cached_tokens += answers[True].cached_tokens
        prompt_tokens += answers[True].prompt_tokens
        identical += answers[True].tokens == answers[False].tokens
    return {
        "requests": requests,
        "identical_answers": identical,
        "pinned_tokens": pinned,
        "hit_ratio": cached_tokens / prompt_tokens,
        "latency_ratio": seconds[False] / seconds[True],
        "ttft_ratio": ttft_s[False] / ttft_s[True],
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
