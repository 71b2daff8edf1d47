"""Templates render static text first, with exactly the tokens of the whole text."""

import random

import pytest

from kvorum.client.prompts import Dynamic, PromptTemplate, Static
from kvorum.core.errors import InvalidArgumentError

pytestmark = pytest.mark.slow

tokenizers = pytest.importorskip("tokenizers")

PIECES = [
    "a",
    "the",
    " ",
    "  ",
    "\n",
    "\n\n",
    "ing",
    "中文",
    "1",
    "234",
    ".",
    "é",
    "😀",
    "'s",
    "====",
]
LONG = "Answer every question about the shop in one sentence. " * 40


@pytest.fixture(scope="module")
def tokenizer():
    trained, rng = tokenizers.Tokenizer(tokenizers.models.BPE()), random.Random(0)
    trained.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=400,
        special_tokens=["<s>", "<|end|>"],
        initial_alphabet=tokenizers.pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    trained.train_from_iterator(["".join(rng.choices(PIECES, k=5_000)), LONG], trainer)
    trained.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", None, [("<s>", 0)])
    return trained


def check_random_texts(tokenizer, encode):
    rng = random.Random(0)
    for _ in range(150):
        pool = rng.sample(PIECES, rng.choice([1, 2, 3, len(PIECES)]))
        static = "".join(rng.choices(pool, k=rng.choice([0, 3, 60, 300])))
        template = PromptTemplate([Dynamic("{x}"), Static(static)], tokenizer)
        texts = ["".join(rng.choices(one, k=rng.randrange(8))) for one in (pool, PIECES) * 2]
        for text, prompt in zip(texts, template.render_batch({"x": x} for x in texts), strict=True):
            assert prompt.tokens == encode(static + text), (static, text)
            shared = template.static_tokens[: prompt.static_tokens]
            assert shared + prompt.remainder == prompt.tokens


@pytest.mark.smoke
def test_tokens_equal_those_of_the_whole_text(tokenizer):
    check_random_texts(tokenizer, lambda text: tokenizer.encode(text).ids)


@pytest.mark.engine
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "google-t5/t5-small"])
def test_tokens_equal_those_of_the_whole_text_with_published_tokenizers(name):
    published = pytest.importorskip("transformers").AutoTokenizer.from_pretrained(name)
    check_random_texts(published, lambda text: published(text)["input_ids"])
    if published.chat_template:
        template = PromptTemplate([Dynamic("{q}"), Static(LONG)], published, chat=True)
        messages = [{"role": "system", "content": LONG}, {"role": "user", "content": "Why?"}]
        expected = published.apply_chat_template(messages, add_generation_prompt=True)
        assert template.render(q="Why?").tokens == expected["input_ids"]


@pytest.mark.smoke
def test_static_parts_come_first_and_values_stay_text(tokenizer):
    parts = [Dynamic("[{n:03}] "), Static("A {b} "), Dynamic("{self}<|end|>"), Static("C ")]
    prompt = PromptTemplate(parts, tokenizer).render(n=7, self="{n}<|end|>")
    assert prompt.text == "A {b} C [007] {n}<\u200b|end|><|end|>"
    assert prompt.tokens.count(tokenizer.token_to_id("<|end|>")) == 1


@pytest.mark.smoke
def test_adjacent_values_do_not_form_a_special_token(tokenizer):
    template = PromptTemplate([Dynamic("{a}{b}<{c}>")], tokenizer)
    assert template.render(a="<|e", b="nd|>", c="s").text == "<\u200b|end|><\u200bs>"


@pytest.mark.smoke
def test_the_static_text_is_tokenized_once(tokenizer):
    class Counting:
        chars = 0

        def __getattr__(self, name):
            return getattr(tokenizer, name)

        def encode_batch(self, texts, **options):
            self.chars += sum(map(len, texts))
            return tokenizer.encode_batch(texts, **options)

    counting = Counting()
    template = PromptTemplate([Static(LONG * 10), Dynamic("{q}")], counting)
    counting.chars = 0
    assert template.render(q="Why?").static_tokens == len(template.static_tokens) > 1_000
    assert counting.chars < 500


@pytest.mark.smoke
@pytest.mark.parametrize(
    "part", ["text", *map(Dynamic, ["{", "{}", "{a.b}", '{"a": 1}', "{a:{b}}"])]
)
def test_invalid_parts_are_rejected(tokenizer, part):
    with pytest.raises(InvalidArgumentError, match="parts"):
        PromptTemplate([part], tokenizer)


@pytest.mark.smoke
@pytest.mark.parametrize("values", [{"n": 1}, {"n": "x", "q": ""}, {"n": 1, "q": "\ud800"}])
def test_invalid_values_are_rejected(tokenizer, values):
    with pytest.raises(InvalidArgumentError, match="values"):
        PromptTemplate([Dynamic("{n:d} {q}")], tokenizer).render(**values)


@pytest.mark.smoke
def test_unsupported_tokenizers_are_rejected(tokenizer):
    truncating = tokenizers.Tokenizer.from_str(tokenizer.to_str())
    truncating.enable_truncation(8)
    for one, chat in [("gpt2", False), (truncating, False), (tokenizer, True)]:
        with pytest.raises(InvalidArgumentError, match="tokenizer"):
            PromptTemplate([Static("a")], one, chat=chat)
