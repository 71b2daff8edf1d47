"""Random operations on one engine never make another engine answer wrongly.

Each seeded sequence has its own prompts and adapter names. Afterwards, new engines of each
checkpoint get every prompt with every adapter, and their hits must give the answers of an engine
without a connector. Apart from the faults, the operations use only vLLM's interfaces.
"""

import contextlib
import itertools
import random
import shutil

import pytest
from vllm.lora.request import LoRARequest

from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.vllm import faults
from tests.engines.vllm.engine import plain_llm, sampling, start
from tests.engines.vllm.models import save_adapter, save_family, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

SEQUENCES_PER_ENGINE = 25
OPERATIONS = 30
VERSIONS = 2
LORA = {"enable_lora": True, "max_lora_rank": 8}
ADAPTER_IDS = itertools.count(1)


class Sequence:
    """Each method in `WEIGHTS` is an operation."""

    WEIGHTS = (
        ("request", 10),
        ("step", 8),
        ("finish", 2),
        ("load", 1),
        ("swap", 3),
        ("unload", 1),
        ("overwrite", 2),
        ("reload_weights", 1),
        ("reset", 2),
        ("pause", 1),
        ("abort", 1),
        ("failed_step", 0.5),
        ("withdrawn_step", 1),
        ("non_finite_step", 0.5),
    )

    def __init__(self, seed, engine, checkpoints, versions, directory):
        self.seed, self.random, self.log = seed, random.Random(seed), []
        self.engine, self.api = engine, engine.llm.llm_engine
        self.checkpoints, self.versions = checkpoints, versions
        shared = tokens(140, f"{seed} shared")
        first = shared + tokens(130, f"{seed} first")
        self.prompts = [first, first + tokens(130, seed), shared + tokens(130, f"{seed} other")]
        self.paths = [directory / f"{seed}-{at}" for at in range(VERSIONS)]
        for version, path in zip(versions, self.paths, strict=True):
            shutil.copytree(version, path)
        self.adapters = [
            LoRARequest(f"{seed}-{at}", next(ADAPTER_IDS), str(self.random.choice(self.paths)))
            for at in range(3)
        ]
        self.requests = []

    def __str__(self):
        return f"seed {self.seed}: {' '.join(self.log)}"

    def run(self):
        names, weights = zip(*self.WEIGHTS, strict=True)
        for name in self.random.choices(names, weights, k=OPERATIONS):
            self.log.append(name)
            getattr(self, name)()
        self.finish()

    def answer_after_a_reset(self):
        """Return a case and the engine's own answer, which vLLM alone would get right."""
        version, prompt = self.random.randrange(VERSIONS), self.random.randrange(len(self.prompts))
        earlier = self.adapters[0]
        self.write(version, earlier.lora_path)
        assert self.api.reset_prefix_cache()
        faults.erase_pages(self.engine)
        adapter = LoRARequest(earlier.lora_name, next(ADAPTER_IDS), earlier.lora_path)
        (result,) = answers(self.engine.llm, [self.prompts[prompt]], adapter)
        self.finish()
        return version, prompt, result

    def choose_adapter(self):
        return self.random.choices(range(3), (4, 1, 1))[0]

    def write(self, version, path):
        shutil.rmtree(path)
        shutil.copytree(self.versions[version], path)

    def request(self):
        adapter = self.adapters[self.choose_adapter()] if self.random.random() < 0.85 else None
        prompt = {"prompt_token_ids": self.random.choice(self.prompts)}
        self.requests.append(f"{self.seed}-{len(self.requests)}")
        length = self.random.choice((1, 3))
        self.api.add_request(self.requests[-1], prompt, sampling(length), lora_request=adapter)

    def step(self):
        for _ in range(self.random.randint(1, 3)):
            faults.step(self.engine)

    def failed_step(self):
        self.request()
        faults.fail_step(self.engine)

    def withdrawn_step(self):
        self.finish()
        faults.withdraw_chunk(self.engine, self.prompts[1], self.adapters[self.choose_adapter()])

    def non_finite_step(self):
        self.request()
        with faults.wrong_layers(float("nan")):
            self.step()

    def finish(self):
        self.engine.step_until(lambda: not self.is_busy())

    def is_busy(self):
        return self.engine.core.scheduler.has_requests() or self.engine.core.batch_queue

    def load(self):
        """As vLLM's server does, give a name that is loaded again a new id."""
        if self.engine.core.vllm_config.lora_config.max_loras > 1:
            self.finish()  # vLLM 0.32 fails if a step has two adapters of one name
        at, path = self.choose_adapter(), str(self.random.choice(self.paths))
        self.adapters[at] = LoRARequest(self.adapters[at].lora_name, next(ADAPTER_IDS), path)
        self.api.add_lora(self.adapters[at])

    def swap(self):
        at, path = self.choose_adapter(), str(self.random.choice(self.paths))
        fields = self.adapters[at].lora_name, self.adapters[at].lora_int_id, path
        swap = LoRARequest(*fields, load_inplace=True)
        if self.random.random() < 0.7:
            self.api.add_lora(swap)
        else:
            self.api.collective_rpc("add_lora", args=(swap,))
        # The server of 0.32 leaves the flag on its requests, so that each step loads again.
        self.adapters[at] = self.random.choice((swap, LoRARequest(*fields)))

    def unload(self):
        self.api.remove_lora(self.adapters[self.choose_adapter()].lora_int_id)

    def overwrite(self):
        self.write(self.random.randrange(VERSIONS), self.random.choice(self.paths))

    def reload_weights(self):
        self.engine.checkpoint = self.random.choice(self.checkpoints)
        path = str(self.engine.checkpoint)
        self.api.collective_rpc("reload_weights", kwargs={"weights_path": path})
        if self.random.random() < 0.6:
            self.pause()

    def reset(self):
        """It fails while requests run."""
        self.api.reset_prefix_cache(reset_connector=self.random.random() < 0.5)

    def pause(self):
        self.engine.core.pause_scheduler("keep", clear_cache=False)
        self.finish()
        self.engine.core.pause_scheduler("keep")
        self.engine.core.resume_scheduler()

    def abort(self):
        self.api.abort_request(self.requests[-self.random.randint(1, 3) :][:1])


def answers(llm, prompts, adapter):
    """Return the first token's logprob and the cached tokens of each prompt."""
    requests = [{"prompt_token_ids": prompt} for prompt in prompts]
    results = llm.generate(requests, sampling(1), lora_request=adapter, use_tqdm=False)
    return [(one.outputs[0].cumulative_logprob, one.num_cached_tokens) for one in results]


def run_sequences(cluster, directory, kind, seeds, **arguments):
    """Return the wrong answers, and the number of hits that were checked."""
    checkpoints = [save_family(directory / f"model-{at}", kind, seed=at) for at in range(2)]
    versions = [save_adapter(directory / f"version-{at}", at) for at in range(VERSIONS)]
    adapters = [*(LoRARequest(path, 1 + at, path) for at, path in enumerate(versions)), None]
    sequences, seen = [], {checkpoint: [] for checkpoint in checkpoints}
    steps = {"max_num_batched_tokens": 192, "max_num_seqs": 2, "scheduling_policy": "priority"}
    with start(checkpoints[0], cluster, **LORA, **steps, **arguments) as engine:
        engine.checkpoint = checkpoints[0]
        for seed in seeds:
            sequence = Sequence(seed, engine, checkpoints, versions, directory)
            sequences.append(sequence)
            with described(sequence):
                sequence.run()
                version, prompt, (logprob, _) = sequence.answer_after_a_reset()
                engine.settle()
            seen[engine.checkpoint].append((sequence, prompt, adapters[version], logprob, "own"))
    wrong, hits = [], 0
    for checkpoint, cases in seen.items():
        with start(checkpoint, cluster, kv_role="kv_consumer", **LORA) as fresh:
            for adapter, prompt in itertools.product(adapters, range(3)):
                fresh.forget()
                results = answers(fresh.llm, [one.prompts[prompt] for one in sequences], adapter)
                fresh.settle()
                for sequence, (logprob, cached_tokens) in zip(sequences, results, strict=True):
                    if cached_tokens:
                        hits += 1
                        cases.append((sequence, prompt, adapter, logprob, "new"))
        with plain_llm(checkpoint, **LORA) as plain:
            for sequence, prompt, adapter, logprob, engine in cases:
                ((expected, _),) = answers(plain, [sequence.prompts[prompt]], adapter)
                if logprob != pytest.approx(expected, abs=2e-3):
                    wrong.append(
                        f"the {engine} engine of {checkpoint.name} gave {logprob} for {expected}, "
                        f"with prompt {prompt} and adapter {adapters.index(adapter)}; {sequence}"
                    )
    return wrong, hits


@contextlib.contextmanager
def described(sequence):
    try:
        yield
    except BaseException as error:
        error.add_note(str(sequence))
        raise


@pytest.mark.parametrize(
    ("number", "kind", "asynchronous", "max_loras"),
    [
        (number, *settings)
        for number, settings in enumerate(
            itertools.product(("llama", "gemma3_text"), (True, False), (1, 2))
        )
    ],
)
def test_new_engines_answer_as_without_kvorum(tmp_path, number, kind, asynchronous, max_loras):
    seeds = range(number * SEQUENCES_PER_ENGINE, (number + 1) * SEQUENCES_PER_ENGINE)
    with LocalCluster(LocalSettings(zones=1, memory_bytes=512 << 20)) as cluster:
        wrong, hits = run_sequences(
            cluster, tmp_path, kind, seeds, asynchronous=asynchronous, max_loras=max_loras
        )
    assert not wrong, "\n".join(wrong)
    assert hits >= 2 * len(seeds), "too little was shared to show anything"
