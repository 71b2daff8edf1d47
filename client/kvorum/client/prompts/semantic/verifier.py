"""Decides whether two similar prompts may share a response.

Embeddings barely change when a number, a name, a negation or the order of two words does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from kvorum.client.prompts.semantic.terms import default_lexicon, lexicon_of, split_terms
from kvorum.core.errors import InvalidArgumentError, shown

_REASONS: Final = {
    "negation": "negation",
    "number": "number",
    "symbol": "number",
    "name": "name",
    "question": "wording",
    "relation": "wording",
    "word": "wording",
}
"""Why a prompt is rejected for a term of each kind, in order of precedence."""
_NEGATING_PREFIXES: Final = ("un", "in", "im", "il", "ir", "non", "dis", "de", "anti")


class Verifier:
    """Accepts two prompts if they have the same terms in the same order.

    Case and punctuation count. A prompt with several lines, or about wording, must be equal.

    Args:
        synonyms: groups of words or phrases to treat as equal, besides the built-in ones.
        rewording: also accept English prompts that differ in lower-case words or commas. This
            gives more hits, but overlooks most antonyms and names written in lower case.
    """

    def __init__(self, *, synonyms: Iterable[Sequence[str]] = (), rewording: bool = False) -> None:
        self._rewording = rewording
        self._lexicon = dict(default_lexicon())
        for group in synonyms:
            if isinstance(group, str) or not all(isinstance(s, str) and s.strip() for s in group):
                raise InvalidArgumentError(
                    f"a group of synonyms is {shown(group)}", field="synonyms", limit="strings"
                )
            # A phrase may be written in lower case, or start a sentence.
            forms = [form for s in group for form in (s, s.lower(), s.capitalize())]
            self._lexicon |= lexicon_of("word", forms)

    def key(self, text: str) -> str:
        """Return a string that accepted prompts share, so that candidates can be preselected."""
        terms = split_terms(text, self._lexicon)
        if self._rewording:  # a name or a unit may be a plain word in the other text
            terms = [term for term in terms if term.text[0].isdigit() or not term.text.isascii()]
        return " ".join(sorted(term.text for term in terms))

    def difference(self, first: str, second: str) -> str | None:
        """Return "negation", "number", "name", "wording" or "order"; None to accept."""
        left, right = split_terms(first, self._lexicon), split_terms(second, self._lexicon)
        counts = Counter(term.text for term in left)
        counts.subtract(term.text for term in right)
        kinds = {term.kind for term in left if counts[term.text] > 0}
        kinds |= {term.kind for term in right if counts[term.text] < 0}
        if _has_negated_word(counts):
            return "negation"
        if self._rewording:
            kinds.discard("word")
        for kind, reason in _REASONS.items():
            if kind in kinds:
                return reason
        shared = {term.text for term in left} & {term.text for term in right}
        left_order = [term.text for term in left if term.text in shared]
        right_order = [term.text for term in right if term.text in shared]
        if left_order != right_order:
            return "order"
        return "wording" if "verbatim" in kinds else None


def _has_negated_word(counts: Counter[str]) -> bool:
    """Return whether one side has "safe" where the other has "unsafe"."""
    return any(
        count * counts[prefix + word] < 0
        for word, count in counts.items()
        for prefix in _NEGATING_PREFIXES
    )
