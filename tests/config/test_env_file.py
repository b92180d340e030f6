"""Tests of the `--env-file` parser."""

import io
import os
import random
import re
import subprocess
from pathlib import Path

import dotenv
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from maxwell.config.env_file import ENV_FILE_BYTES_MAX, find_assignments, read_env_file
from maxwell.errors import ConfigError


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    path = tmp_path_factory.mktemp("env") / ".env"

    def read(content):
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return read_env_file(path)

    return read


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("  export A = two words  # comment", "two words"),
        ("A=a#b=c", "a#b=c"),
        ("A= # comment", ""),
        ("A: yaml", "yaml"),
        ('A="one\ntwo\\n\\"three\\""', 'one\ntwo\n"three"'),
        (r"A=C:\new\\dir", r"C:\new\\dir"),
        ('A={"a": {"b": 1}}', '{"a": {"b": 1}}'),
        ("A='${B}'", "${B}"),
        (r'A="\${B}"', "${B}"),
        ("A=${B}/$B/${OUTER}/${UNSET}", "b/b/outer/"),
        ("A=pa$$B$UNSET$", "pa$$B$UNSET$"),
        ("A=${EMPTY:-x}${EMPTY-y}${UNSET-${B}}", "xb"),
        ("A=${B:+x}${EMPTY:+y}${EMPTY+z}", "xz"),
        ("A=${B:-${UNSET:?unused}}", "b"),
        ("A=1\nA=${A}2", "12"),
    ],
)
def test_syntax(read, monkeypatch, line, value):
    monkeypatch.setenv("OUTER", "outer")
    monkeypatch.setenv("B", "shadowed")
    monkeypatch.delenv("UNSET", raising=False)
    expected = {"B": "b", "EMPTY": "", "OUTER": "outer", "A": value}
    assert read(f"B=b\nEMPTY=\nOUTER\nUNSET\n{line}") == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_and_line_endings(read, encoding, newline):
    text = 'A=é\n\n# comment\nB="1\n2"\n'.replace("\n", newline)
    assert read(text.encode(encoding)) == {"A": "é", "B": "1\n2"}


def test_reads_process_substitution():
    reader, writer = os.pipe()
    os.write(writer, b"A=1\n")
    os.close(writer)
    with open(reader):
        assert read_env_file(Path(f"/dev/fd/{reader}")) == {"A": "1"}


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("A s3cret", "expected NAME=value"),
        ("sk-s3cret", "expected NAME=value"),
        ('A="s3cret', "missing closing quote"),
        ("A='s3cret' s3cret", "unexpected text"),
        ("A=“s3cret”", "typographic quote"),
        ("A=${B:-s3cret", "missing closing brace"),
        ("A=${NOT_SET_ANYWHERE:?s3cret}", "NOT_SET_ANYWHERE is not set"),
        ("A=s3cret\0", "NUL"),
        ("A=s3cret\udce9", r"invalid UTF-8 at byte \d+$"),
        pytest.param("A=" + "${B:-" * 5_000, "nested", id="nested"),
        pytest.param("A=" + "s3cret" * 30_000, "128 KiB", id="long"),
    ],
)
def test_errors_name_the_line_but_not_the_value(read, line, reason):
    with pytest.raises(ConfigError, match=rf"(?m)\.env:3: .*{reason}") as caught:
        read(f"B=1\n\n{line}\n".encode(errors="surrogateescape"))
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("path", ["/dev/zero", "/", "/nonexistent/.env"])
def test_unreadable_or_endless_file_is_rejected(path):
    with pytest.raises(ConfigError, match=f"failed to read environment file {path}: "):
        read_env_file(Path(path))


def test_interpolation_is_bounded(read):
    with pytest.raises(ConfigError, match="128 KiB"):
        read("A=x\n" + "A=${A}${A}\n" * 100)
    with pytest.raises(ConfigError, match="1 MiB"):
        read("A=" + "x" * 100_000 + "\nB=${A}" * 100)


@pytest.mark.parametrize("filler", [" ", "\n", " #"])
def test_largest_file_does_not_cause_backtracking(read, filler):
    text = ("A=1" + filler * ENV_FILE_BYTES_MAX)[:ENV_FILE_BYTES_MAX]
    assert read(text) == {"A": "1"}
    assert [line.value for line in find_assignments(text)] == ["1"]


def joined(*pieces):
    return st.lists(st.sampled_from(pieces), max_size=12).map("".join)


PLAIN = ("x", "é", " ", "\t", "#", "=", ":", "}", "\\n", "\\\\", "\\q")
REFERENCES = ("${A}", "${b.c}", "${NOT_SET_ANYWHERE:-d}")
LINES = st.tuples(
    st.sampled_from(["", " ", "export ", "\n# comment\n"]),
    st.sampled_from(["A", "b.c", "exported", "'A'"]),
    st.sampled_from(["=", " = "]),
    joined(*PLAIN, *REFERENCES, "x'", 'x"')
    | joined(*PLAIN, *REFERENCES, "\n", "'", '\\"').map('"{}"'.format)
    | joined(*PLAIN, "\n", '"', "\\'").map("'{}'".format),
    st.sampled_from(["", " ", " # comment"]),
).map("".join)


@settings(derandomize=True)
@given(st.lists(LINES, max_size=5).map("\n".join))
def test_agrees_with_python_dotenv(read, text):
    # A shell would export a second variable.
    assume(not re.search(r"export .*=.*(?:[ \t]x\w*=|[ \t]\\|\\\r?\n[ \t])", text))
    assert read(text) == dotenv.dotenv_values(stream=io.StringIO(text))


@settings(derandomize=True, max_examples=200)
@given(joined("A=", "A", "${A", "export ", *"'\"\\${}:-+?#= \n\r\0\x85\ufeff“") | st.binary())
def test_any_input_gives_a_valid_environment_or_a_config_error(read, content):
    try:
        variables = read(content)
    except ConfigError:
        return
    assert all(name and "=" not in name and "\0" not in variables[name] for name in variables)


@pytest.mark.parametrize(
    "line",
    [
        "export B=s3cret C=s3cret",
        "export B='s3cret'\tC=\"s3cret\" # comment",
        "export B= C=s3cret",
        "export B=${A:-a b} A C=s3cret",
        "export B=s3cret;export C=s3cret",
        "B=s3cret && export C=s3cret",
        "export B=s3cret \\\n C=s3cret",
        "export B='s3cret' \\\r\nC=s3cret",
        "export B=s3cret\\\n C=s3cret",
    ],
)
def test_export_of_several_variables_is_rejected(read, line):
    with pytest.raises(ConfigError, match=r"\.env:2: `export` with several variables") as caught:
        read(f"A=1\n{line}\n")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=hello world", "hello world"),
        ("A=host=db port=5432", "host=db port=5432"),
        ("export A=hello world", "hello world"),
        ("export A=C:\\dir\\\n", "C:\\dir\\"),
        ("A=1 \\", "1 \\"),
        ("export A=-Xmx1g -Dx=1", "-Xmx1g -Dx=1"),
        ("export A=Server=db;Port=1", "Server=db;Port=1"),
        ("export A=1 # C=2", "1"),
        ("export A='1 C=2'", "1 C=2"),
        ('export A="1\n2 C=3"', "1\n2 C=3"),
        ("export A=${NOT_SET_ANYWHERE:-1 C=2}", "1 C=2"),
    ],
)
def test_value_with_spaces_is_one_variable(read, line, value):
    assert read(line) == {"A": value}


def test_export_is_rejected_exactly_when_sh_sets_a_second_variable(read):
    generator = random.Random(1)
    values = ["", "1", "x=y", "'a C=2'", '"a C=2"', '"\\" C=2"', "${U:-a C=2}", "a\\ C=2", "a#b"]
    tails = ["", " ", " # C=2", " C=2", "\tC=", " C='a b'", " D C=2", "; export C=2"]
    lines = [f"export B={generator.choice(values)}{generator.choice(tails)}" for _ in range(200)]
    script = "".join(f'unset C\n{line}\necho "${{C+set}}"\n' for line in lines)
    output = subprocess.check_output(["/bin/sh", "-c", script], env={}, text=True)
    for line, state in zip(lines, output.splitlines(), strict=True):
        if state:
            with pytest.raises(ConfigError, match="several variables"):
                read(line)
        else:
            assert list(read(line)) == ["B"]


@pytest.mark.parametrize("filler", [" B=1", " ${", " '", "; ", " export"])
def test_longest_export_does_not_cause_backtracking(filler):
    assert {x.name for x in find_assignments("export A=1" + filler * 50_000)} <= {"A", "B"}
