"""Source patches replace exactly their target, and fail if it does not match."""

import pytest

from tests.sim.source_patches import SourcePatch, patched

HERE = "tests.sim.test_source_patches"


class Base:
    def name(self) -> str:
        return "base"


class Patched(Base):
    def name(self) -> str:
        return super().name() + " and more"

    @property
    def age(self) -> int:
        return 7


def limit() -> int:
    return 10


def test_patches_apply_to_methods_properties_and_functions_and_are_undone() -> None:
    cuts = [
        SourcePatch(f"{HERE}:Patched.name", '" and more"', '" and less"'),
        SourcePatch(f"{HERE}:Patched.age", "return 7", "return 8"),
        SourcePatch(f"{HERE}:limit", "10", "11"),
    ]
    with patched(cuts):
        assert (Patched().name(), Patched().age, limit()) == ("base and less", 8, 11)
    assert (Patched().name(), Patched().age, limit()) == ("base and more", 7, 10)


def test_patch_that_does_not_match_exactly_once_is_refused() -> None:
    for old in ("no such words", "e"):
        with (
            pytest.raises(LookupError, match="not once"),
            patched([SourcePatch(f"{HERE}:limit", old, "")]),
        ):
            pass
