"""Recognizes prompts that are about a text itself, where every character can change the answer.

The lists err on the side of a match, which only costs the hits of reworded prompts.
"""

from __future__ import annotations

import re
from typing import Final

_TASKS: Final = """translat transliterat transcri proofread copyedit copy-edit gramma spell typo
    punctuat rewrit rephras reword paraphras verbatim 翻译 译成 校对 润色 改写 语法 拼写 标点 错别字
    """.split()  # noqa: SIM905
"""Parts of the words with which an instruction asks for work on a text."""
_STEMS: Final = """rhym pronounc pronunciation syllab synonym antonym anagram palindrom abbreviat
    capitali[sz] etymolog defin encod encrypt revers alphabet""".split()  # noqa: SIM905
_WORDS: Final = """word wording phrase phrasing sentence expression idiom slang acronym contraction
    letter character vowel consonant digit numeral apostrophe comma hyphen question.mark plural
    singular tense noun verb adjective adverb pronoun upper.?case lower.?case caps dictionary mean
    meaning stands?.for formal informal polite correct correctly incorrect say said written repeat
    echo print quote backward hash checksum token string text regex lyric song title called named
    mistake clause style dialect (?:good|proper).english
    sounds?.(?:wrong|right|odd|natural|better)
    """.split()  # noqa: SIM905
_LANGUAGES: Final = """english chinese mandarin cantonese spanish french german italian portuguese
    dutch russian ukrainian polish czech swedish norwegian danish finnish greek turkish arabic
    hebrew persian hindi urdu bengali tamil japanese korean vietnamese thai indonesian swahili
    (?:pig.)?latin welsh morse braille""".split()  # noqa: SIM905
_CHINESE: Final = (
    "[字词句译]|怎么[说写读念]|拼音|读音|笔画|方言|儿化|押韵|意思|含义|[英中日法德韩俄汉][语文]"
)
_MENTION: Final = re.compile(
    "|".join(
        [
            *_TASKS,
            rf"\b(?:{'|'.join(_STEMS)})",
            rf"\b(?:{'|'.join(_WORDS)})s?\b",
            rf"\b(?:in|into|to|from) (?:{'|'.join(_LANGUAGES)})\b",
            r"\bin(?:to)? [a-z]{3,}(?:ese|ish)\b",
            _CHINESE,
            ": |\uff1a",  # what follows a colon is the subject of the prompt
        ]
    )
)


_TEXT_TASK: Final = re.compile(
    "|".join(
        [
            *_TASKS,
            rf"\b(?:{'|'.join(_STEMS)})",
            r"\b(?:repeat|echo|convert|count|slug|(?:upper|lower).?case|checksum|hash|tradu[cisz])",
            r"\b(?:each|every|user'?s?'?|their|incoming) (?:message|text|input|sentence|prompt)",
            "重复|复述|转换|字数|拼音|原样",
        ]
    )
)
_ANSWERING: Final = re.compile(
    r"\b(?:assistant|answer|help|support|question|advi[cs]|expert|agent|chatbot|brief|concise)"
    "|助手|助理|客服|回答|解答|简洁|简短"
)
"""Words of instructions for a model that answers questions."""


def mentions_wording(prompt: str) -> bool:
    """Return whether a prompt may ask about words, as "What rhymes with big?" does."""
    return _MENTION.search(prompt.lower()) is not None


def sets_text_task(instructions: str) -> bool:
    """Return whether instructions may make a prompt the text to work on, as a translator's do."""
    return _TEXT_TASK.search(instructions.lower()) is not None


def asks_for_answers(instructions: str) -> bool:
    """Return whether a system prompt is known to make a prompt a question or a request.

    Any other may set a task that works on the text: no list has them all, in all languages.
    """
    return _ANSWERING.search(instructions.lower()) is not None
