"""Parsing of the node image's `maxwell.toml`."""

from __future__ import annotations

import codecs
import re
from importlib.resources import files
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config import ImageConfig, load_config
from maxwell.node_image.runtime.layout import Failure, write_record

SECRET = "s3cr3tS3cr3ts3cr3t"
TEXT = f"""\
[node]
power = "65W"
name = "box-1"

[access]
token = "{SECRET}"

[cluster]
join = "tls://box-1:{SECRET}@nats.example:4222"

[env]
OPENAI_API_KEY = "{SECRET}"
"""
TEMPLATE = files("maxwell.node_image").joinpath("rootfs/boot/maxwell.toml").read_text()


def load(directory: Path, content: str | bytes) -> ImageConfig:
    path = directory / "maxwell.toml"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return load_config(path)


def error_text(error: ConfigError) -> str:
    assert {each.code for each in (error, *error.more)} == {"MX2220"}
    return "\n".join(f"{each.message}; {each.hint}" for each in (error, *error.more))


def test_template_sets_nothing(tmp_path: Path) -> None:
    assert load(tmp_path, TEMPLATE) == ImageConfig()


def test_template_examples_are_valid_except_the_token(tmp_path: Path) -> None:
    uncommented = re.sub(r"(?m)^# (\w+ = )", r"\1", TEMPLATE)
    with pytest.raises(ConfigError, match="token: expected 16 to 256") as caught:
        load(tmp_path, uncommented)
    assert not caught.value.more


@pytest.mark.parametrize(
    "content",
    [
        codecs.BOM_UTF8 + TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    ],
    ids=["bom", "crlf", "utf-16", "utf-16-be"],
)
def test_windows_encodings_give_the_same_result(tmp_path: Path, content: bytes) -> None:
    config = load(tmp_path, content)
    assert config == load(tmp_path, TEXT)
    assert (config.power_mw, config.name, config.token) == (65_000, "box-1", SECRET)


MISTAKES = {
    "smart quotes": ('"65W"', "“65W”", ":2: invalid TOML: unexpected typographic quote “: power"),
    "no quotes": ('"65W"', "65W", "put a quantity in quotes"),
    "no unit": ('"65W"', "65", ":2: [node]: power"),
    "misspelt key": ("power", "powr", ":2: [node]: unknown key 'powr'; did you mean 'power'?"),
    "misspelt table": ("[cluster]", "[clustr]", ":8: unknown key 'clustr'; did you mean"),
    "no header": ("[node]\n", "", ":1: unknown key 'power'; move it below the line [node]"),
    "wrong table": ("[cluster]\n", "", ":8: [access]: unknown key 'join'; move it below"),
    "appended": ("[env]\n", '[env]\npower = "1W"\n', ":12: [env]: power: not an environment"),
    "array": ("[node]", "[[node]]", ":1: node: expected a table"),
    "bad name": ('"box-1"', '"box 1"', ":3: [node]: name: invalid node name 'box 1'"),
    "token quotes": (f'token = "{SECRET}"', f"token = “{SECRET}”", "quote “: token = (hidden)"),
    "unquoted token": (f'token = "{SECRET}"', f"token = {SECRET}", "put text in quotes"),
    "token colon": ("token =", "token:", ":6: invalid TOML: expected '=' after a key"),
    "bad token": ('token = "', 'token = "!', ":6: [access]: token: expected 16 to 256"),
    "joined lines": ('"box-1"\n\n[access]\n', '"box-1" ', ":3: invalid TOML: expected newline"),
    "lost key": ("[cluster]\njoin =", "[cluster]", ":8: invalid TOML: expected newline"),
    "open quote": (':4222"', ":4222", ":9: invalid TOML: missing quote: join = (hidden)"),
    "bad url": ("tls://", "https://", ":9: [cluster]: join: invalid NATS server URL"),
    "path": ("[cluster]", "[cluster]\nca_file = 'E:\\ca.pem'", ":9: [cluster]: ca_file: invalid"),
    "no url": ("join =", "ca_file = 'ca.pem' #", ":8: [cluster]: 'join' is missing"),
    "token as port": ("token =", "port =", ":6: [access]: port: expected an integer"),
    "token as flag": ("token =", "show_token =", ":6: [access]: show_token: expected true"),
    "token as key": (f'token = "{SECRET}"', f"{SECRET} = 1", ":6: [access]: unknown key"),
    "token in name": ('-1"\n\n[access]\ntoken = "', "\\n", ":3: [node]: name: invalid node"),
    "token in header": (f']\ntoken = "{SECRET}"', f":{SECRET[:9]}", ":5: invalid TOML"),
    "slash in password": ("box-1:", "box-1:/", ":9: [cluster]: join: invalid NATS server URL"),
    "pasted seed": ("[cluster]", f"[cluster]\ncreds_file = 'SU{'A' * 56}'", "invalid file name"),
    "identity": ("OPENAI_API_KEY", "MAXWELL_DATA_DIR", "the node sets this variable"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_error_gives_line_and_cause_but_no_secret(tmp_path: Path, mistake: str) -> None:
    old, new, expected = MISTAKES[mistake]
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, TEXT.replace(old, new, 1))
    assert expected in error_text(caught.value)
    assert SECRET[:8] not in error_text(caught.value)


def test_renamed_copy_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not exist"):
        load_config(tmp_path / "maxwell.toml")
    (tmp_path / "Maxwell.toml.TXT").write_text(TEXT)
    with pytest.raises(ConfigError, match=r"found Maxwell\.toml\.TXT instead of"):
        load_config(tmp_path / "maxwell.toml")
    with pytest.raises(ConfigError, match="found both"):
        load(tmp_path, TEMPLATE)


_FRAGMENTS = [*"\"'[]{}=#.,:@\\ \n\r\t\0“é\u2028", "", '"""', "1e999", "true", "[node]", "\\u0000"]


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(
    st.lists(
        st.tuples(st.integers(0, len(TEXT)), st.integers(0, 8), st.sampled_from(_FRAGMENTS)),
        min_size=1,
        max_size=3,
    )
)
def test_damaged_file_is_accepted_or_reported(
    tmp_path_factory: pytest.TempPathFactory, edits: list[tuple[int, int, str]]
) -> None:
    directory = tmp_path_factory.getbasetemp() / "damaged-config"
    directory.mkdir(exist_ok=True)
    text = TEXT
    for start, length, fragment in edits:
        text = text[:start] + fragment + text[start + length :]
    try:
        load(directory, text)
    except ConfigError as error:
        message = error_text(error)
        write_record(directory / "failure.json", Failure.from_exception(error))
        assert re.match(r".*maxwell\.toml:\d+: ", message)
