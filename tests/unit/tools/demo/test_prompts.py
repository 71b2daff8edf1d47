"""The demo's prompts put static text first and have the documented size."""

from __future__ import annotations

from kvorum.tools.demo import model, prompts
from kvorum.tools.demo.runner import DemoOptions


def test_questions_are_unique_and_have_the_expected_count() -> None:
    assert len(set(prompts.QUESTIONS)) == len(prompts.QUESTIONS)
    assert prompts.MAIN_QUESTIONS == 12
    options = DemoOptions()
    assert options.main_questions == 12
    assert len(options.questions) == 16
    short = DemoOptions(short=True)
    assert short.main_questions < len(short.questions) < 16


def test_question_follows_the_shared_system_prompt() -> None:
    for question in prompts.QUESTIONS:
        first, last = prompts.messages(question)
        assert first == {"role": "system", "content": prompts.KNOWLEDGE}
        assert last == {"role": "user", "content": question}
        assert len(question) < 100


def test_the_tiny_vocabulary_knows_every_word() -> None:
    words = model.words()
    assert len(words) == len(set(words))
    assert words[:3] == [model.UNKNOWN, model.START, model.END]
    assert {"Quillmere", "bicycle", "system", "assistant", "?"} <= set(words)
    assert model.tokenizer_json() == model.tokenizer_json()
