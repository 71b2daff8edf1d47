"""Reorders a request static-first, and finds the text that broke its prefix.

Text is static if many requests of the log have it. It is compared in *pieces*: lines and sentences.
Only the tools and the *preamble* are reordered, which is the leading system messages and the first
user message. Conversation turns keep their order.
"""

from __future__ import annotations

import json
import re
import zlib
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby, takewhile
from typing import Final, NamedTuple

import numpy as np

from kvorum.client.prompts.analysis.requests import PROMPT, TOOL, Request, Section
from kvorum.client.prompts.analysis.tokens import Memo

_SYSTEM: Final = ("system", "developer")
_SENTENCE: Final = re.compile(
    r"(?=.)(?:[^.!?;\n\u3002\uff01\uff1f\uff1b]+|[.!?;](?!\s))*.?\s*", re.DOTALL
)
_WORD: Final = re.compile(r"(?=.)[^\s\uff0c]*\uff0c?\s*", re.DOTALL)
_PIECE_CHARS: Final = 256
"""Longer sentences are split further."""
_STATIC_CHARS_MIN: Final = 32
"""Shorter static text amid varying text belongs to it, like a closing brace in a source file."""
_SHORT_CHARS: Final = 512
"""Varying system text up to this length is cheaper to recompute than the turns after it."""
_TIERS: Final = 3
_LAST: Final = _TIERS + 1
"""The rank of system text that moves behind the last turn."""

_KINDS: Final = {
    kind: re.compile(pattern, re.IGNORECASE)
    for kind, pattern in {
        "media": "\ufffcmedia ",
        "uuid": r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
        "timestamp": r"\d:\d\d|\d{4}[-/年]\d\d?[-/月]\d|\d/\d\d?/\d\d"
        r"|(?<![\w.])1\d{9}(\d{3})?\b|\b(today|date)\b.*\d",
        "user": r"\b(user|customer|client) ?(name|id)?\W? ?(:|=|is\b)|\bname\W? ?(:|=|is\b)|\w@\w"
        r"|\b(talking|speaking|chatting) (to|with)\b|\b(helping|assisting)\b|用户|客户|姓名",
        "id": r"(?<![a-z])id\b|[0-9a-f]{16}",
    }.items()
}


class Break(NamedTuple):
    """What broke a prefix. Breaks with the same `kind`, `place` and `context` have one cause."""

    kind: str
    place: str
    excerpt: str
    context: int = 0


class Layout(NamedTuple):
    """A request after reordering.

    Attributes:
        sections: in their new order.
        moved: the first thing that had to move, if any did.
        unmoved: a change that reordering does not help with.
        repeated: the sections after that change that earlier requests had, too.
    """

    sections: list[Section]
    moved: Break | None
    unmoved: Break | None
    repeated: list[Section]


class _Piece(NamedTuple):
    section: int
    text: str


class _Parts(NamedTuple):
    """A request's tools in canonical JSON, its preamble, and the hashes of all that is counted."""

    tools: list[str]
    pieces: list[_Piece]
    turns_start: int
    hashes: list[int]


class StaticFirst:
    """Call `count` with every request, then `freeze`, then `arrange` with every request."""

    def __init__(self) -> None:
        self._pieces = Memo(lambda text: list(_split(text)))
        self._canonical = Memo(
            lambda text: json.dumps(json.loads(text), ensure_ascii=False, sort_keys=True)
        )
        self._hashes = array("q")
        self._repeats = self._counts = np.zeros(0, np.int64)
        self._seen = np.zeros(0, np.bool_)

    def count(self, request: Request) -> None:
        """Count the texts of a request, each once."""
        self._hashes.extend(set(self._parts(request).hashes))

    def freeze(self) -> None:
        """End the counting, and keep only the texts that several requests have."""
        hashes = np.frombuffer(self._hashes, np.int64)
        hashes.sort()
        repeats, counts = np.unique(hashes[1:][hashes[1:] == hashes[:-1]], return_counts=True)
        self._hashes = array("q")
        # The last entry ends every search.
        self._repeats = np.append(repeats, np.iinfo(np.int64).max)
        self._counts = np.append(counts + 1, 1)
        self._seen = np.zeros(len(self._repeats), np.bool_)

    def arrange(self, request: Request) -> Layout:
        """Return the next request's static-first layout."""
        sections = request.sections
        tools, pieces, turns_start, hashes = self._parts(request)
        counts, seen = self._look_up(hashes)
        ranks = _rank(pieces, counts[: len(pieces)], sections)
        # The first new candidate broke the prefix, or else the rarest. Position -1 is the tools.
        candidates = [
            (seen[at], seen[at] and counts[at], at) for at in _displaced(pieces, ranks, sections)
        ]
        moved = None
        own, chains = (len(pieces) + n * len(sections) for n in (0, 1))
        tool_counts = counts[own : own + len(tools)]
        has_new_tools = bool(tools) and not seen[-2]
        if tools and counts[-1] < max(tool_counts):
            candidates.append((seen[-1], seen[-1] and counts[-1], -1))
        if candidates and (at := min(candidates)[-1]) >= 0:
            moved = _text_break(pieces, ranks, at, sections)
        elif candidates:
            moved = _tool_break("tool_order" if counts[-1] < counts[-2] else "tool_set", sections)
        # Turns that follow the first new one, or everything that follows a new set of tools.
        turns = [at for at, one in enumerate(sections) if one.role not in (TOOL, *_SYSTEM)]
        first = next((at for at in turns if not seen[chains + at]), len(sections))
        start = len(tools) if has_new_tools else first + 1
        repeated = [sections[at] for at in range(start, len(sections)) if seen[own + at]]
        unmoved = None
        if has_new_tools:
            unmoved = _tool_break("tool_set", sections)
        elif len(repeated) > 1:  # a single one is more likely a standard reply
            unmoved = Break("history", _place(sections[first]), sections[first].text)
        by_use = sorted(zip((-count for count in tool_counts), tools, strict=True))
        arranged = [Section(TOOL, "tools", text) for _, text in by_use]
        arranged += _join(pieces, ranks, sections, turns_start)
        return Layout(arranged, moved, unmoved, repeated)

    def _look_up(self, hashes: list[int]) -> tuple[list[int], list[bool]]:
        """Return how many requests have each text and whether an earlier one had; mark them."""
        wanted = np.array(hashes, np.int64)
        found = np.searchsorted(self._repeats, wanted)
        is_repeat = self._repeats[found] == wanted
        seen = is_repeat & self._seen[found]
        self._seen[found[is_repeat]] = True
        return np.where(is_repeat, self._counts[found], 1).tolist(), seen.tolist()

    def _parts(self, request: Request) -> _Parts:
        sections, scope = request.sections, request.scope
        tools = [self._canonical[one.text] for one in sections if one.role == TOOL]
        end = len(list(takewhile(lambda one: one.role in (TOOL, *_SYSTEM), sections)))
        end += end < len(sections) and sections[end].role in ("user", PROMPT)
        pieces = [
            _Piece(at, text)
            for at in range(len(tools), end)
            for text in self._pieces[sections[at].text] or [""]
        ]
        own = [hash((text,)) for text in tools]
        own += [hash((one.role, one.text)) for one in sections[len(tools) :]]
        turns = (
            0 if one.role in (TOOL, *_SYSTEM) else n for one, n in zip(sections, own, strict=True)
        )
        chains = accumulate(
            turns, lambda chain, n: hash((chain, n, "turn")) if n else chain, initial=0
        )
        tool_set = hash(("set", *sorted(tools)))
        tool_order = hash(("order", *(one.text for one in sections[: len(tools)])))
        hashes = [
            *(hash(one.text) for one in pieces),
            *own,
            *list(chains)[1:],
            tool_set,
            tool_order,
        ]
        return _Parts(tools, pieces, end, [one ^ scope for one in hashes])


def _split(text: str) -> Iterator[str]:
    """Yield the pieces of a text. The cuts depend on nearby text only, not on its position."""
    for sentence in _SENTENCE.findall(text):
        if len(sentence) <= _PIECE_CHARS:
            yield sentence
            continue
        start = 0
        for word in _WORD.finditer(sentence):
            is_cut = not zlib.crc32(word[0].encode(errors="replace")) % 16
            if is_cut or word.end() == len(sentence) or re.search(r"\d", word[0]):
                yield sentence[start : word.end()]
                start = word.end()


def _rank(
    pieces: Sequence[_Piece], counts: Sequence[int], sections: Sequence[Section]
) -> list[int]:
    """Return each piece's rank in the new order; 0 is the most static.

    A tier is the pieces down to the count at which sharing them saves the most. So a template stays
    in its order, and is followed by text that fewer requests share, such as one user's document.
    """
    sizes = Counter[int]()
    for piece, count in zip(pieces, counts, strict=True):
        sizes[count] += len(piece.text)
    left, tiers = sorted(sizes.keys() - {1}, reverse=True), dict[int, int]()
    if not left:
        return [0] * len(pieces)
    for tier in range(_TIERS):
        totals = accumulate(sizes[count] for count in left)
        savings = [(count - 1) * total for count, total in zip(left, totals, strict=True)]
        end = savings.index(max(savings)) + 1 if left else 0
        tiers |= dict.fromkeys(left[:end], tier)
        left = left[end:]
    ranks: list[int] = []
    keys = (
        (one.section, tiers.get(count, _TIERS)) for one, count in zip(pieces, counts, strict=True)
    )
    for (section, tier), run in groupby(keys):
        start = len(ranks)
        texts = [one.text for one in pieces[start : start + len(list(run))]]
        size, rank = sum(map(len, texts)), tier
        if size < _STATIC_CHARS_MIN and start and pieces[start - 1].section == section:
            rank = max(tier, ranks[-1])
        if not rank or sections[section].role not in _SYSTEM:
            ranks += [rank] * len(texts)
        elif size <= _SHORT_CHARS or rank >= _TIERS:
            ranks += [_LAST] * len(texts)
        else:
            ranks += [_LAST if _is_per_request(text) else rank for text in texts]
    return ranks


def _is_per_request(text: str) -> bool:
    return bool(re.search(r"\d:\d\d:\d", text) or _KINDS["uuid"].search(text))


def _displaced(
    pieces: Sequence[_Piece], ranks: Sequence[int], sections: Sequence[Section]
) -> Iterator[int]:
    """Yield the positions of the pieces that move behind something that followed them."""
    lowest = {True: _TIERS, False: _TIERS}
    for at in reversed(range(len(pieces))):
        is_system = sections[pieces[at].section].role in _SYSTEM
        if ranks[at] > lowest[is_system]:
            yield at
        else:
            lowest[is_system] = ranks[at]


def _join(
    pieces: Sequence[_Piece], ranks: Sequence[int], sections: Sequence[Section], turns_start: int
) -> list[Section]:
    """Return the reordered preamble, the other turns, and the text that moves behind them."""
    order = sorted(
        (sections[piece.section].role not in _SYSTEM, rank, at)
        for at, (piece, rank) in enumerate(zip(pieces, ranks, strict=True))
    )
    kept = (pieces[at] for _, rank, at in order if rank != _LAST)
    joined = [
        sections[section]._replace(text="".join(piece.text for piece in run))
        for section, run in groupby(kept, lambda piece: piece.section)
    ]
    last = "".join(pieces[at].text for _, rank, at in order if rank == _LAST)
    return [*joined, *sections[turns_start:], Section(PROMPT, "", last)]


def _text_break(
    pieces: Sequence[_Piece], ranks: Sequence[int], at: int, sections: Sequence[Section]
) -> Break:
    section, text = pieces[at]
    kind = next((kind for kind, pattern in _KINDS.items() if pattern.search(text)), "text")
    line = 1 + sum(one.text.count("\n") for one in pieces[:at] if one.section == section)
    template = next((one.text for one, rank in zip(pieces, ranks, strict=True) if not rank), "")
    return Break(kind, f"{_place(sections[section])}, line {line}", text, hash(template))


def _tool_break(kind: str, sections: Sequence[Section]) -> Break:
    names = (re.search(r'"name": "([^"]*)', one.text) for one in sections if one.role == TOOL)
    return Break(kind, "tools", ", ".join(name[1] if name else "?" for name in names))


def _place(section: Section) -> str:
    is_message = section.place.endswith("]")
    return f"{section.place} ({section.role[:20]})" if is_message else section.place
