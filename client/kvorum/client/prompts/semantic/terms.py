"""Splits a text into the terms that the verifier compares.

Synonyms get one spelling. No word of a sentence is dropped, because even an article can be a name
or a number. Only sentence punctuation is, and courtesies that stand apart at either end. Chinese is
compared by character, because its names have no capitals and a segmenter would have to guess them.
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
_PHRASE_TOKENS_MAX: Final = 6
_ENGLISH_UNITS: Final = """zero one two three four five six seven eight nine ten eleven twelve
    thirteen fourteen fifteen sixteen seventeen eighteen nineteen"""
_ENGLISH_TENS: Final = "twenty thirty forty fifty sixty seventy eighty ninety"
_CHINESE_DIGITS: Final = "零一二三四五六七八九"


class Term(NamedTuple):
    """A unit of meaning.

    Attributes:
        text: the spelling that it shares with its synonyms.
        kind: a kind of `lexicon.txt`, "name" or "symbol".
    """

    text: str
    kind: str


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
    lexicon: dict[tuple[str, ...], Term] = {}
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
    clause_starts = {0}
    starts_sentence = True
    for token in _TOKEN.finditer(text):
        word = token[0]
        if token.lastgroup != "ignored":
            is_common = word == "I" or (starts_sentence and word == word.capitalize())
            tokens.append(token)
            keys.append(word.lower() if is_common else word)  # a name matches no lexicon entry
        elif word not in ":-":  # what follows a colon is the subject of the prompt
            clause_starts.add(len(tokens))
        starts_sentence = token.lastgroup == "ignored" and word not in ",-"

    terms: list[Term] = []
    starts_clause: list[bool] = []
    position = 0
    while position < len(tokens):
        for count in range(min(_PHRASE_TOKENS_MAX, len(tokens) - position), 0, -1):
            if term := lexicon.get(tuple(keys[position : position + count])):
                break
        else:
            term, count = _unlisted_term(tokens[position], terms[-1] if terms else None), 1
        terms.append(term)
        starts_clause.append(position in clause_starts)
        position += count
    # A word beside a number is its unit or its relation, as in "seat 5a" and "at 10".
    numbers = {at for at, term in enumerate(terms) if _is_digits(term)}
    for at, term in enumerate(terms):
        if term.kind == "word" and not numbers.isdisjoint((at - 1, at + 1)):
            terms[at] = term._replace(kind="number")
    return _without_courtesies(terms, starts_clause)


def _without_courtesies(terms: list[Term], starts_clause: list[bool]) -> list[Term]:
    """Drop courtesies at the ends that are whole clauses, or that introduce a question word."""
    begin, end = 0, len(terms)
    for at, term in enumerate(terms):
        if starts_clause[at] or term.kind == "question":
            begin = at
        if term.kind != "courtesy":
            break
    for at in range(len(terms) - 1, begin, -1):
        if terms[at].kind != "courtesy":
            break
        if starts_clause[at]:
            end = at
    return terms[begin:end]


def _is_digits(term: Term) -> bool:
    return term.text.replace(".", "").isdigit()


def _unlisted_term(token: re.Match[str], previous: Term | None) -> Term:
    word = token[0]
    if token.lastgroup == "number":
        return Term(word.replace(",", "") if _THOUSANDS.fullmatch(word) else word, "number")
    if token.lastgroup == "symbol":
        return Term(word, "symbol")
    if token.lastgroup == "quoted":
        return Term(f'"{word[1:-1]}"', "name")
    if previous is not None and _is_digits(previous):  # a unit: mW is not MW
        return Term(word if len(word) <= 4 else word.lower(), "number")
    return Term(word.lower(), "word" if word.islower() else "name")
