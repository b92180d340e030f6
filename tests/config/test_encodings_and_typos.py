"""Fleet files with editor artefacts or typos load, or fail with a line and a cause."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.config import load_fleet
from maxwell.config.toml_line_numbers import find_key_lines
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

FILE = '# 5 °C\n[[process]]\nname = "p"\nmodule = "x.wasm"\nfunds = "5 J"\nargs = ["é"]\n'


@pytest.mark.parametrize(
    "data",
    [
        FILE.encode("utf-8-sig"),
        FILE.replace("\n", "\r\n").encode(),
        FILE.replace("\n", "\r").encode(),
        FILE.replace("\n", "\r\n").encode("utf-16"),
        b"\xfe\xff" + FILE.encode("utf-16-be"),
        FILE.encode("utf-32"),
        FILE.rstrip().encode(),
    ],
    ids=["mark", "crlf", "cr", "utf-16", "utf-16-be", "utf-32", "no last line end"],
)
def test_bom_encodings_and_line_endings_are_accepted(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "f.toml").write_bytes(data)
    (process,) = load_fleet(tmp_path / "f.toml").processes
    assert (process.name, process.funds_uj, process.args) == ("p", 5_000_000, ("é",))


# name: (original text, replacement, line number, expected message, expected hint)
TYPO_CASES = {
    "fence": ("# 5 °C", "```toml", 1, "Markdown code fence: ```toml", "delete the opening"),
    "last line": ('["é"]\n', '["é"\n\n', 6, "unclosed array", ""),
    "no-break space": (
        "name =",
        "name\u00a0=",
        3,
        "no-break space (U+00A0) in column 5",
        "regular space",
    ),
    "indented": (
        "name =",
        "\u3000name =",
        3,
        "ideographic space (U+3000) in column 1",
        "regular space",
    ),
    "invisible": ("name =", "\u200bname =", 3, "zero width space (U+200B)", "regular space"),
    "no closing quote": ('"p"', '"p', 3, 'missing quote: name = "p', ""),
    "no closing apostrophe": ('"p"', "'p", 3, "missing quote: name = 'p", ""),
    "no closing quotes": ('"p"', '"""p', 3, 'missing quote: name = """p', ""),
    "no opening quote": ('"p"', 'p"', 3, 'missing quote: name = p"', ""),
    "no quotes": ('"p"', "p", 3, "invalid value in column 8: name = p", "in quotes"),
    "curly quotes": ('"p"', "“p”", 3, "typographic quote “", 'straight quotes: "text"'),
    "bare quantity": ('"5 J"', "5 J", 5, "funds = 5 J", "put a quantity in quotes"),
    "comma": ('funds = "5 J"', "urgency = 0,5", 5, "urgency = 0,5", "without a comma"),
    "colon": ("name =", "name:", 3, "expected '=' after a key", 'name = "text"'),
    "capital": ('funds = "5 J"', "top_up = True", 5, "top_up = True", "in lower case"),
    "twice": ('funds = "5 J"', 'name = "q"', 5, "cannot overwrite a value", ""),
    "backslash": ('"5 J"', '"C:\\Users"', 5, "invalid hex value", "single quotes"),
    "no value": ('"5 J"', "", 5, "invalid value", ""),
    "comma at the end": ('"5 J"', '"5 J",', 5, "expected newline", ""),
    "utf-16 without mark": ("x.wasm", "x\0wasm", 4, "NUL character", "save the file as UTF-8"),
    "comma in a quantity": ('"5 J"', '"1,5 J"', 5, "'1,5 J'", 'write "1.5 J"'),
}


@pytest.mark.parametrize("name", TYPO_CASES)
def test_typo_error_reports_line_and_cause(tmp_path: Path, name: str) -> None:
    old, new, line, expected_message, hint = TYPO_CASES[name]
    assert old in FILE
    file = tmp_path / "f.toml"
    file.write_text(FILE.replace(old, new, 1), encoding="utf-8")
    with pytest.raises(ConfigError) as caught:
        load_fleet(file)
    assert caught.value.message.startswith(f"{file}:{line}: ")
    assert expected_message in caught.value.message
    assert hint in (caught.value.hint or "")


def test_legacy_encoding_error_reports_line(tmp_path: Path) -> None:
    (tmp_path / "f.toml").write_bytes(FILE.encode("latin-1"))
    with pytest.raises(
        ConfigError, match=r"f\.toml:1: invalid UTF-8 at byte 4: b'\\xb0'"
    ) as caught:
        load_fleet(tmp_path / "f.toml")
    assert "save the file as UTF-8" in (caught.value.hint or "")


def test_key_line_lookup_ignores_string_contents() -> None:
    text = '''
a = """
[[process]]
name = "not this one" """
list = [
  "[node]", # ]
]
"llama3.2" = { input = "1 USD" }
[[ process ]]
"name" = 'p'
env.LANG = "C"
[process.dirs]
"/a" = "b"
[[process]]
name = "q"
'''
    key_lines = find_key_lines(text)
    assert key_lines["process", 0, ""] == 9
    assert key_lines["process", 0, "name"] == 10
    assert key_lines["process", 0, "env"] == 11
    assert key_lines["process", 0, "dirs"] == 12
    assert key_lines["process", 1, "name"] == 15
    assert key_lines["llama3.2", 0, ""] == 8
    assert ("node", 0, "") not in key_lines
