"""Gives one spelling to the frame of a prompt: its courtesies, its opening words and its last mark.

Each rule is tied to the start or the end, because the same words elsewhere can be the subject.
"""

from __future__ import annotations

import re
from typing import Final

_QUESTION: Final = (
    r"(?:how|what|which|who|why|where|when|is|are|was|were|does|did|can|could|should|would"
    r"|(?:do|have|will|may) (?:I|you|we|they))\b"
)
_COMMAND: Final = (
    r"(?:add|calculate|compare|convert|create|describe|explain|find|give|help|list|make|recommend"
    r"|send|show|suggest|summari[sz]e|tell|write)\b"
)
_CHINESE_OPENING: Final = "如何|怎么|怎样|为什么|什么|可以|能|在哪|哪"
_CHINESE_QUESTION: Final = re.compile(f"^(?:{_CHINESE_OPENING})|吗.?$")
_COURTESY: Final = (
    r"(?:hi|hello|hey)[,!]? |please,? "
    r"|(?:(?:can|could) you (?:please )?)?tell me (?=(?:how|wh\w+) )"
    r"|[你您]好[,\uff0c]|请问[,\uff0c]?"
)
_OPENING: Final = re.compile(f"{_QUESTION}|{_COMMAND}|{_CHINESE_OPENING}", re.IGNORECASE)
_LEADING_COURTESIES: Final = re.compile(
    f"^(?:{_COURTESY}){{1,3}}(?={_OPENING.pattern})", re.IGNORECASE
)
_TRAILING_THANKS: Final = re.compile(
    r"(?<=[?\uff1f]) ?(?:[Tt]hanks|[Tt]hank you|谢谢)[.!\uff01\u3002]?$"
)
# In a short question, the mark may be the subject: "How to escape ?"
_LOOSE_ENDING: Final = re.compile(r"^((?:[A-Za-z0-9',-]+ ){5,}[A-Za-z]{4,})(?: \?|\.\?|\?\?+)$")
_SECOND_QUESTION: Final = re.compile(r",(?= and (?:why|how)\b)")
_NEXT_SENTENCE: Final = re.compile(r"[.?!] |[\u3002\uff1f\uff01].")
# Any other first word may be a name or a symbol, such as Turkey or Co.
_COMMON_FIRST_WORD: Final = re.compile(
    rf"(?:{_QUESTION}|{_COMMAND}|(?:the|my|our|this|there|if|in)\b)(?=[ '?]|$)", re.IGNORECASE
)
# "How do I look?" asks for no method.
_METHOD: Final = r"(?!(?:look|sound|seem|appear|feel|compare|rank|be|have|know)\b)"
_OPENINGS: Final = [
    (re.compile(pattern), spelling)
    for pattern, spelling in (
        (rf"how (?:(?:do|can|would) [Ii]|(?:does|can) one) {_METHOD}", "how to "),
        (r"(what|who|where|how)'s ", r"\1 is "),
        (r"why does ", "why do "),
        (r"I can't ", "I cannot "),
        (r"I (do|did|have)n't ", r"I \1 not "),
        (r"I'm ", "I am "),
        # Without a superlative or a noun, "which" refers to a list: "Which is aromatic?"
        (r"which (is|are) (the|your) (best|worst|most|top|favou?rite) ", r"what \1 \2 \3 "),
        (r"which (?=(?:[a-z]+ ){1,2}(?:do|can|should) (?:I|you|we)\b)", "what "),
        ("(?:怎么|怎样)(?![样办会是这那还又回]|.*[了不没])", "如何"),  # with these, it means "why"
        ("可以", "能"),
        ("在哪[里儿](?=可以|能)|哪[里儿](?=可以|能)", "哪里"),
        ("哪里可以", "哪里能"),
    )
]


def with_standard_opening(text: str) -> str:
    """Return a prompt without courtesies, and with one spelling of its first words."""
    text = _TRAILING_THANKS.sub("", _LEADING_COURTESIES.sub("", text))
    if _COMMON_FIRST_WORD.match(text) and text[1].islower():
        text = text[0].lower() + text[1:]
    # A later clause may be about the first one: "How can I help, is that rude?"
    if _NEXT_SENTENCE.search(text) or ", " in text or "\uff0c" in text:
        return text
    for pattern, spelling in _OPENINGS:
        if opening := pattern.match(text):
            text = opening.expand(spelling) + text[opening.end() :]
    return text


def with_standard_ending(text: str) -> str:
    """Return a question with one question mark, and no comma before a second question."""
    return _SECOND_QUESTION.sub("", _LOOSE_ENDING.sub(r"\1?", text))


def without_expected_mark(text: str) -> str:
    """Drop the question mark of a question, or the period of any other sentence."""
    is_question = re.match(_QUESTION, text) or _CHINESE_QUESTION.search(text)
    marks = ("?", "\uff1f") if is_question and not _NEXT_SENTENCE.search(text) else (".", "\u3002")
    if text.endswith(marks) and text[-2:-1].isalnum():
        return text[:-1]
    return text
