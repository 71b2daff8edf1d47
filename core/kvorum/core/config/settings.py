"""Declares, loads and validates the fields of settings dataclasses.

A field states its kind and range once, for example `drain_s: float = setting(10.0, DURATION, 0,
3_600)`. `load` reads "1m" by that kind, `check_fields` enforces the range, and the flags, the
reference and the Helm chart describe it. A class itself checks only relations, with `require`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import MISSING, Field, field, fields, is_dataclass
from numbers import Real
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing import values

T = TypeVar("T")


class Kind(NamedTuple):
    """How a setting is written.

    Attributes:
        name: identifies the kind in the help of flags and in the Helm chart.
        type: the type of its values; `float` includes integers, and `object` is not checked.
        parse: converts text, given the setting's name for errors.
        unit: of the converted values, for the bounds in errors.
    """

    name: str
    type: type
    parse: Callable[[str, str], object]
    unit: str = ""


BOOLEAN: Final = Kind("bool", bool, values.parse_boolean)
INTEGER: Final = Kind("int", int, values.parse_integer)
NUMBER: Final = Kind("float", float, values.parse_number)
DURATION: Final = Kind("duration", float, values.parse_duration, "seconds")
PRICE: Final = Kind("price", float, values.parse_unit_price)
RATE: Final = Kind("rate", float, values.parse_rate, "bytes per second")
SIZE: Final = Kind("size", float, values.parse_size, "bytes")
SIZE_PER_S: Final = Kind("size_per_s", float, values.parse_size_per_s, "bytes per second")
# A variable that is filled from a file ends in a newline.
TEXT: Final = Kind("str", str, lambda text, _: text.strip("\r\n"))
KEYWORD: Final = Kind("str", str, lambda text, _: text.strip().lower())

_ANNOTATIONS: Final = {"bool": BOOLEAN, "int": INTEGER, "float": NUMBER}
_TYPE_NAMES: Final = {bool: "true or false", int: "an integer", float: "a number", str: "text"}


class Declaration(NamedTuple):
    """The values that a setting takes. The bounds of a text apply to its length."""

    kind: Kind
    low: float | None = None
    high: float | None = None
    above: float | None = None
    below: float | None = None
    choices: Collection[str] = ()

    def allows(self, value: Any) -> bool:  # noqa: ANN401  # of the kind's type
        """Return whether a value is among the choices, or within the bounds."""
        if self.choices:
            return value in self.choices
        number = len(value) if isinstance(value, str) else value
        return (
            (self.low is None or number >= self.low)
            and (self.high is None or number <= self.high)
            and (self.above is None or number > self.above)
            and (self.below is None or number < self.below)
        )

    def limit(self) -> str:
        """Describe the allowed values for an error."""
        if self.choices:
            return "one of " + ", ".join(filter(None, self.choices))
        unit = "characters" if self.kind.type is str else self.kind.unit
        bounds = {
            "at least": self.low,
            "above": self.above,
            "at most": self.high,
            "below": self.below,
        }
        parts = [f"{word} {bound} {unit}" for word, bound in bounds.items() if bound is not None]
        if self.low is not None and self.high is not None:
            parts = [f"{self.low} to {self.high} {unit}"]
        return ", ".join([_TYPE_NAMES[self.kind.type], *map(str.rstrip, parts)])


def setting(
    default: T,
    kind: Kind,
    low: float | None = None,
    high: float | None = None,
    *,
    above: float | None = None,
    below: float | None = None,
) -> T:
    """Declare a field. `low` and `high` are inclusive. None passes if its type allows it."""
    declared = Declaration(kind, low, high, above, below)
    return field(default=default, metadata={Declaration: declared})


def choice(default: str, choices: Collection[str]) -> str:
    """Declare a field that takes one of a few lower-case names."""
    return field(default=default, metadata={Declaration: Declaration(KEYWORD, choices=choices)})


def declaration(entry: Field[Any]) -> Declaration:
    """Return a field's declaration. A plain field is loaded by its annotation, and not checked."""
    return entry.metadata.get(Declaration) or Declaration(_annotated_kind(entry))


def dotted_fields(cls: Any) -> dict[str, Field[Any]]:  # noqa: ANN401  # a dataclass
    """Return the fields by name, and those of a nested dataclass as `section.name`."""
    found: dict[str, Field[Any]] = {}
    for entry in fields(cls):
        if _is_section(entry):
            section = dotted_fields(entry.default_factory)
            found |= {f"{entry.name}.{name}": inner for name, inner in section.items()}
        else:
            found[entry.name] = entry
    return found


def load(cls: type[T], given: Mapping[str, object]) -> T:
    """Build settings from texts, or from TOML or JSON values, by dotted name.

    Raises:
        InvalidArgumentError: a name is unknown or missing, or a value is invalid.
    """
    known = dotted_fields(cls)
    parsed = {}
    for name, value in given.items():
        if name not in known:
            raise unknown_setting(name, known)
        if isinstance(value, str):
            parsed[name] = declaration(known[name]).kind.parse(value, name)
        else:
            # By the annotation: a size of 1.5 in a file has lost its unit.
            parsed[name] = _checked(value, Declaration(_annotated_kind(known[name])), name)
    for name, entry in known.items():
        if entry.default is MISSING and name not in parsed:
            raise InvalidArgumentError(
                f"{name} is not set", field=name, hint="this setting is required"
            )
    try:
        built: T = _build(cls, parsed, "")
    except InvalidArgumentError as error:
        for name, text in given.items():
            if isinstance(text, str) and text != str(parsed[name]):
                values.quote_input(error, name, text, parsed[name], name.rpartition(".")[2])
        raise
    return built


def unknown_setting(
    name: str, known: Collection[str], what: str = "", field: str = ""
) -> InvalidArgumentError:
    """Return the error for an unknown name. `what` and `field` say how the user wrote it."""
    import difflib  # noqa: PLC0415  # only a failing start needs it

    sections = {other.partition(".")[0] for other in known} - {name}
    similar = difflib.get_close_matches(name[:100].lower(), {*known, *sections})
    if similar:
        hint = f"did you mean {similar[0]}?"
    else:
        hint = f"the known names are {', '.join(sorted(known))}"
    return InvalidArgumentError(
        f"unknown {what or f'setting {shown(name)}'}", field=(field or name)[:100], hint=hint
    )


def check_fields(settings: Any, prefix: str = "") -> None:  # noqa: ANN401  # a dataclass
    """Check each declared field. An integer that was given as 1e4 is stored as an `int`.

    Raises:
        InvalidArgumentError: a value is invalid; `field` is `prefix` and its name.
    """
    for entry in fields(settings):
        declared = entry.metadata.get(Declaration)
        value = getattr(settings, entry.name)
        is_unset = value is None and _is_optional(entry)
        if declared and not is_unset:
            object.__setattr__(settings, entry.name, _checked(value, declared, prefix + entry.name))


def require(settings: object, field: str, holds: object, limit: str) -> None:
    """Raise `InvalidArgumentError` for `field`, a name with its prefix, unless a relation holds."""
    if not holds:
        raise _invalid(getattr(settings, field.rpartition(".")[2]), field, limit)


def require_order(settings: object, field: str, upper: str, *, strict: bool = False) -> None:
    """Like `require`, for a field that must be at most, or strictly below, the field `upper`."""
    value = getattr(settings, field.rpartition(".")[2])
    bound = getattr(settings, upper)
    holds = value < bound if strict else value <= bound
    relation = "below" if strict else "at most"
    require(settings, field, holds, f"{relation} {upper}, which is {bound}")


def _is_optional(entry: Field[Any]) -> bool:
    return str(entry.type).endswith(" | None")


def _is_section(entry: Field[Any]) -> bool:
    return is_dataclass(entry.default_factory)


def _annotated_kind(entry: Field[Any]) -> Kind:
    return _ANNOTATIONS.get(str(entry.type).removesuffix(" | None"), TEXT)


def _build(cls: Any, parsed: Mapping[str, object], prefix: str) -> Any:  # noqa: ANN401  # a dataclass
    arguments = {}
    for entry in fields(cls):
        name = prefix + entry.name
        if _is_section(entry):
            arguments[entry.name] = _build(entry.default_factory, parsed, f"{name}.")
        elif name in parsed:
            arguments[entry.name] = parsed[name]
    try:
        return cls(**arguments)
    except InvalidArgumentError as error:
        error.field = prefix + error.field
        raise


def _checked(value: Any, declared: Declaration, field: str) -> object:  # noqa: ANN401  # unchecked
    wanted = declared.kind.type
    if wanted in (int, float):
        is_number = isinstance(value, Real) and not isinstance(value, bool)
        has_type = is_number and (wanted is float or value % 1 == 0)
    else:
        has_type = isinstance(value, wanted)
    if not has_type or not declared.allows(value):
        raise _invalid(value, field, declared.limit())
    return int(value) if wanted is int else value


def _invalid(value: object, field: str, limit: str) -> InvalidArgumentError:
    if isinstance(value, tuple):
        value = ",".join(map(str, value))
    name = field.rpartition(".")[2]
    return InvalidArgumentError(f"{name} is {shown(value)}", field=field, limit=limit)
