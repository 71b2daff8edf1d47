"""Splits a text into the terms that the verifier compares.

Every word and mark is a term, as it is written, unless a rule here or in `frame.py` says otherwise.
Where more than the words can matter, as in code, the whole text is one more term. Chinese is
compared by character, because its names have no capitals and a segmenter would have to guess them.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from importlib import resources
from typing import Final, NamedTuple, TypeAlias

from kvorum.client.prompts.semantic import frame
from kvorum.client.prompts.semantic.mentions import mentions_wording

_HAN: Final = "\u3400-\u9fff"
_CHINESE_MARKS: Final = "\uff0c\u3002\uff1f\uff01\u3001"
_TOKEN: Final = re.compile(
    rf"""(?P<quoted>"[^"]+"|`[^`]+`|(?<![A-Za-z0-9])'[^']{{1,200}}'(?![A-Za-z]))
    |(?P<number>\d+(?:[.,:]\d+)*[^\W{_HAN}]*!?)
    |(?P<word>[{_HAN}]|[^\W{_HAN}]+(?:'[A-Za-z]+)*)
    |(?P<pause>,|(?<=[a-z])-(?=[a-z]))
    |(?P<mark>[.?!](?!\S)|[{_CHINESE_MARKS}])
    |(?P<symbol>\S)""",
    re.VERBOSE,
)
_OTHER_LETTER: Final = re.compile(rf"[^\W\d_A-Za-z{_HAN}]")
_NOT_PROSE: Final = re.compile(
    rf"""[^A-Za-z0-9{_HAN}{_CHINESE_MARKS}\ ,.?!'-]
    |^\ |\ \ |[{_HAN}]\ [{_HAN}]              # spaces that do more than separate words
    |(?<![A-Za-z0-9])['-]|['-](?![A-Za-z])    # a quotation, a flag or a sign
    |[,.?!](?!\ |$)(?!(?<=\d[,.])\d)          # a mark within a name, such as os.path
    |\ [?!]|\ \.(?!$)                         # a mark as a word""",
    re.VERBOSE,
)
_CURLY_APOSTROPHE: Final = re.compile(r"(?<=[A-Za-z])\u2019(?=[a-z])")
_DEFINITION: Final = re.compile(r"\b([a-z]\([a-z]\)) ?= ?(?=\w)")  # f(x) = ...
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
        kind: a kind of `lexicon.txt`, "numeral", "symbol" or "verbatim".
    """

    text: str
    kind: str


Lexicon: TypeAlias = Mapping[tuple[str, ...], Term]


def lexicon_of(kind: str, group: Iterable[str]) -> dict[tuple[str, ...], Term]:
    """Return the entries that make the phrases of `group` one term."""
    keys = [tuple(token[0] for token in _TOKEN.finditer(phrase)) for phrase in group]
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
        english = units[number] if ten < 2 else tens[ten - 2]
        if ten >= 2 and unit:
            english += f"-{units[unit]}"
        chinese = _CHINESE_DIGITS[unit]
        if ten:
            chinese = f"{_CHINESE_DIGITS[ten]}十{chinese}".removeprefix("一").removesuffix("零")
        lexicon |= lexicon_of("numeral", [str(number), english, chinese])
    text = resources.files(__package__).joinpath("lexicon.txt").read_text(encoding="utf-8")
    for kind, groups in re.findall(r"^(\w+): (.+)$", text, re.MULTILINE):
        for group in groups.split(", "):
            lexicon |= lexicon_of(kind, group.split(" = "))
    return lexicon


def split_terms(text: str, lexicon: Lexicon) -> list[Term]:
    """Return the terms of `text` in order."""
    # In a language other than English or Chinese, the rules could mean anything.
    if "\n" in text.rstrip() or _OTHER_LETTER.search(text) or mentions_wording(text):
        return [*_terms(text, lexicon), Term(f"={text}", "verbatim")]
    text = text.rstrip()
    prose = _CURLY_APOSTROPHE.sub("'", text)
    prose = frame.with_standard_ending(prose)
    if _NOT_PROSE.search(prose):
        text = _DEFINITION.sub(r"\1=", frame.with_standard_opening(text))
        return [*_terms(text, lexicon), Term(f"={text}", "verbatim")]
    prose = frame.with_standard_opening(prose)
    return _terms(frame.without_expected_mark(prose), lexicon)


def _terms(text: str, lexicon: Lexicon) -> list[Term]:
    tokens = list(_TOKEN.finditer(text))
    words = [token[0] for token in tokens]
    terms: list[Term] = []
    written: list[str] = []
    position = 0
    while position < len(tokens):
        for count in range(min(_PHRASE_TOKENS_MAX, len(tokens) - position), 0, -1):
            if term := lexicon.get(tuple(words[position : position + count])):
                break
        else:
            term, count = _unlisted_term(tokens[position]), 1
        terms.append(term)
        written.append(" ".join(words[position : position + count]))
        position += count
    found = [_in_context(terms, at, written[at]) for at in range(len(terms))]
    # A prompt with two spellings of one term may ask which is right: "Is it 5 km or five km?"
    spellings = set(zip((term.text for term in found), written, strict=True))
    if len(spellings) > len({term.text for term in found}):
        found.append(Term(f"={text}", "verbatim"))
    return found


def _in_context(terms: list[Term], at: int, written: str) -> Term:
    """Return a term as its neighbours determine it."""
    term = terms[at]
    previous = terms[at - 1] if at else Term("", "")
    following = terms[at + 1] if at + 1 < len(terms) else Term("", "")
    # Only in a quantity is "one" certainly 1, and "km" a length.
    if term.kind == "numeral":
        return Term(term.text if following.kind == "unit" else written, "number")
    if term.kind == "unit":
        return Term(term.text if previous.kind == "numeral" else written, "number")
    # A word beside a number is its unit or its relation, as in "5 mW" and "at 10".
    is_word = term.kind in ("word", "name") and term.text.isalpha()
    if is_word and "numeral" in (previous.kind, following.kind):
        return term._replace(kind="number")
    return term


def _unlisted_term(token: re.Match[str]) -> Term:
    word = token[0]
    match token.lastgroup:
        case "number":
            return Term(word.replace(",", "") if _THOUSANDS.fullmatch(word) else word, "numeral")
        case "symbol":
            return Term(word, "symbol")
        case "mark":
            return Term(word, "relation")
        case "pause":
            return Term(word, "word")
    if word.endswith("n't"):
        return Term(word, "negation")
    is_common = token.lastgroup == "word" and word.isascii() and word.islower()
    return Term(word, "word" if is_common else "name")
