"""Files are read as editors save them, and within their limits."""

import tomllib
from pathlib import Path

import pytest

from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.parsing.documents import parse_json, parse_toml
from kvorum.system.files import read_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_and_line_endings_read_alike(tmp_path, encoding, newline) -> None:
    path = tmp_path / "file"
    path.write_text("é\nb\n", encoding=encoding, newline=newline)
    assert read_text(path, 100, "field") == "é\nb\n"


def test_an_endless_file_is_refused() -> None:
    with pytest.raises(TooLargeError):
        read_text(Path("/dev/zero"), 100, "field")


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        (parse_toml, "a = " + "[" * 5_000),
        (parse_toml, "a = " + "{b = " * 5_000),
        (parse_toml, "a." * 25_000 + "a = 1"),
        (parse_toml, "[" + "'a' . \"b\"." * 25_000 + "a]"),
        (parse_toml, 'a = """x""""\nb = ' + "[" * 5_000),
        (parse_json, '{"a":' * 5_000),
    ],
    ids=range(6),
)
def test_deep_nesting_is_refused(parse, text) -> None:
    with pytest.raises(InvalidArgumentError, match="nested too deeply"):
        parse(text, "the file", "field")


def test_strings_comments_and_numbers_do_not_count_as_nesting() -> None:
    deep = "[{." * 50
    text = (
        f"a = \"\\\"{deep}\"  # it's {deep}\nb = '{deep}\\'\nc = '''\n'{deep}'''\n"
        f'd = """\n"\\\n{deep}"""\ne = [{"[1.5], " * 50}]\n'
    )
    assert parse_toml("\ufeff" + text, "the file", "field") == tomllib.loads(text)
    assert parse_json(f'["\\"{deep}"]', "the file", "field") == [f'"{deep}']
