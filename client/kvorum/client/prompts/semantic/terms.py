"""Splits a text into the terms that the verifier compares.

Fillers and sentence punctuation are dropped, and synonyms get one spelling. Chinese is compared by
character, because its names have no capitals and a word segmenter would have to guess them.
"""

from __future__ import annotations

import functools
import re
import unicodedata
from collections.abc import Iterable, Mapping
from importlib import resources
from typing import Final, NamedTuple, TypeAlias

_HAN: Final = "\u3400-\u9fff"
# NFKC would also fold superscripts, and so make 2 squared equal to 22.
_ASCII_FORMS: Final = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | str.maketrans(
    "\u2018\u2019\u201c\u201d\u300c\u300d\u3001\u3002\u2212", '\'\'"""",.-'
)
_TOKEN: Final = re.compile(
    rf"""(?P<quoted>"[^"]+"|`[^`]+`|(?<![A-Za-z0-9])'[^']{{1,200}}'(?![A-Za-z]))
    |(?P<number>\d+(?:[.,:]\d+)*(?:(?:st|nd|rd|th)\b|!)?)
    |(?P<word>[{_HAN}]|(?i:can(?=not\b)|[a-z]{{1,6}}(?=n't\b)|n't\b|'(?:s|re|m|ve|ll|d)\b)
        |[^\W\d_{_HAN}]+)
    |(?P<ignored>[,.?!;:]{{1,8}}(?=\s|$|[{_HAN}])|(?<=[{_HAN}])[,?!;:]|(?<=[a-z]{{2}})-(?=[a-z]{{2}}))
    |(?P<symbol>\S)""",
    re.VERBOSE,
)
_OTHER_LETTER: Final = re.compile(rf"[^\W\d_A-Za-z{_HAN}]")
_THOUSANDS: Final = re.compile(r"\d{1,3}(,\d{3})+(\.\d+)?")
_PLURAL: Final = re.compile(r"(?=.*[aeiou])[a-z]{2,}[^siuj]s")
_PHRASE_TOKENS_MAX: Final = 6
_ENGLISH_UNITS: Final = """zero one two three four five six seven eight nine ten eleven twelve
    thirteen fourteen fifteen sixteen seventeen eighteen nineteen"""
_ENGLISH_TENS: Final = "twenty thirty forty fifty sixty seventy eighty ninety"
_CHINESE_DIGITS: Final = "零一二三四五六七八九"


class Term(NamedTuple):
    """A unit of meaning.

    Attributes:
        text: the spelling that it shares with its synonyms and its plural.
        kind: a kind of `lexicon.txt`, "name" or "symbol".
        spelling: what a name is compared by.
    """

    text: str
    kind: str
    spelling: str = ""


Lexicon: TypeAlias = Mapping[tuple[str, ...], Term]


def _normalize(text: str) -> str:
    return unicodedata.normalize("NFC", text).translate(_ASCII_FORMS)


def lexicon_of(kind: str, group: Iterable[str]) -> dict[tuple[str, ...], Term]:
    """Return the entries that make the phrases of `group` one term."""
    keys = [tuple(t[0].lower() for t in _TOKEN.finditer(_normalize(phrase))) for phrase in group]
    # `rewording` applies to English only.
    strict = "relation" if kind == "word" else kind
    return {key: Term(" ".join(keys[0]), kind if key[0].isascii() else strict) for key in keys}


@functools.cache
def default_lexicon() -> Lexicon:
    """Return the entries of `lexicon.txt`, and the numbers below 100 in words."""
    lexicon = lexicon_of("number", ["2", "两"])
    units, tens = _ENGLISH_UNITS.split(), _ENGLISH_TENS.split()
    for number in range(100):
        ten, unit = divmod(number, 10)
        english = units[number] if ten < 2 else f"{tens[ten - 2]} {units[unit] if unit else ''}"
        chinese = _CHINESE_DIGITS[unit]
        if ten:
            chinese = f"{_CHINESE_DIGITS[ten]}十{chinese}".removeprefix("一").removesuffix("零")
        lexicon |= lexicon_of("number", [str(number), english, chinese])
    text = resources.files(__package__).joinpath("lexicon.txt").read_text(encoding="utf-8")
    for kind, group in re.findall(r"^(\w+): (.+)$", text, re.MULTILINE):
        lexicon |= lexicon_of(kind, group.split(", "))
    return lexicon


def split_terms(text: str, lexicon: Lexicon) -> list[Term]:
    """Return the terms of `text` in order."""
    text = _normalize(text)
    if _OTHER_LETTER.search(text):  # neither English nor Chinese: any word may be a negation
        return [Term(t[0], "name") for t in _TOKEN.finditer(text) if t.lastgroup != "ignored"]
    tokens: list[re.Match[str]] = []
    keys: list[str] = []
    starts_sentence = True
    for token in _TOKEN.finditer(text):
        word = token[0]
        if token.lastgroup != "ignored":
            is_common = word == "I" or (starts_sentence and word == word.capitalize())
            tokens.append(token)
            keys.append(word.lower() if is_common else word)  # a name matches no lexicon entry
        starts_sentence = token.lastgroup == "ignored" and word not in ",-"

    terms: list[Term] = []
    position = 0
    while position < len(tokens):
        for count in range(min(_PHRASE_TOKENS_MAX, len(tokens) - position), 0, -1):
            term = lexicon.get(tuple(keys[position : position + count]))
            if term and not (count == 1 and _is_variable(tokens, position)):
                break
        else:
            term, count = _unlisted_term(tokens[position], terms[-1] if terms else None), 1
        if term.kind != "filler":
            terms.append(term)
        position += count
    return terms


def _is_variable(tokens: list[re.Match[str]], position: int) -> bool:
    """Return whether an "a" or "i" is a letter, as in "x + a" or "seat 5a", not a filler."""
    if tokens[position][0] not in ("a", "i", "A"):
        return False
    neighbours = tokens[max(position - 1, 0) : position + 2]
    return (
        position + 1 == len(tokens)
        or neighbours[0].lastgroup == "number"
        or any(token.lastgroup == "symbol" or not token[0][0].isascii() for token in neighbours)
    )


def _unlisted_term(token: re.Match[str], previous: Term | None) -> Term:
    word, lower = token[0], token[0].lower()
    if token.lastgroup == "number":
        return Term(word.replace(",", "") if _THOUSANDS.fullmatch(word) else word, "number")
    if token.lastgroup == "symbol":
        return Term(word, "symbol")
    if token.lastgroup == "quoted":
        return Term(f'"{word[1:-1]}"', "name")
    stem = re.sub(r"ies$", "y", lower).removesuffix("s") if _PLURAL.fullmatch(lower) else lower
    if previous is not None and previous.text.replace(".", "").isdigit():  # a unit: mW is not MW
        return Term(word if len(word) <= 4 and not word.islower() else stem, "number", lower)
    return Term(stem, "word" if word.islower() else "name", lower)
