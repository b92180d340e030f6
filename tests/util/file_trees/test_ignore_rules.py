"""Exclusion patterns mean what they mean to git."""

import random
import re
from contextlib import suppress

import pytest

from maxwell.config.exclusion_mistakes import check_exclusions
from maxwell.config.exclusions import directory_patterns
from maxwell.errors import ConfigError
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules, parse_pattern, patterns_below
from maxwell.util.file_trees.archive.largest_entry import exclusion_hint
from support.git import shell
from support.vm_files import write_tree

NAMES = [
    "a",
    "b",
    "ab",
    "aab",
    "A",
    "a.b",
    "a ",
    "é",
    "-",
    "]",
    "[a]",
    "*",
    "!a",
    "\\",
    "a\nb",
    "1",
]
PIECES = [
    *"aaabb****?///[]-!^ .é\\", "**/", "/**", "/**/", "[a-b]", "[!a]", "[]a]", "[b-a]", "[a/]",
    "[--1]", "[[:upper:]]", "[[:punct:]1]", "[[:a]", "\\*", "\\ ",
]  # fmt: skip


def random_patterns(generator):
    for _ in range(generator.randint(1, 6)):
        text = "".join(generator.choices(PIECES, k=generator.randint(1, 4)))
        # Contrary to its manual, git 2.47 lets the `**` in `a**/b` match slashes, and it gives
        # `**\/` a meaning of its own.
        if not re.search(r"^[^*?\[\\]*[^*?\[\\/]\*\*|\*\*\\/", text):
            yield generator.choice(["", "", "!"]) + text


@pytest.mark.parametrize("rounds", [200, pytest.param(10_000, marks=pytest.mark.slow)])
def test_random_patterns_agree_with_git(tmp_path, rounds):
    generator = random.Random(rounds)
    paths = {
        "/".join([*generator.choices(NAMES[:3], k=generator.randrange(4)), generator.choice(NAMES)])
        for _ in range(200)
    }
    files = {path for path in paths if not any(other.startswith(f"{path}/") for other in paths)}
    shell(write_tree(tmp_path, dict.fromkeys(files, "")), "git init -q")
    for _ in range(rounds):
        lines, valid = list(random_patterns(generator)), []
        for line in lines:
            with suppress(ValueError):
                parse_pattern(line)
                valid.append(line)
        (tmp_path / ".git/patterns").write_text("\n".join(lines) + "\n")
        kept = set(shell(tmp_path, "exec git ls-files -oz -X .git/patterns").split("\0")[:-1])
        rules = IgnoreRules(valid)
        assert {path for path in files if not rules.find(path, is_directory=False)} == kept, lines
        if not rules.find("a/b", is_directory=True):
            inner = IgnoreRules(patterns_below(valid, "a/b"))
            for path in (path for path in files if path.startswith("a/b/")):
                assert bool(inner.find(path[4:], is_directory=False)) != (path in kept), lines


def test_wildcards_do_not_backtrack_exponentially():
    rules = IgnoreRules(["*a" * 100 + "*b", "**/a/" * 100 + "b", "**/*a*a*/" * 50 + "b"])
    for path in ("a" * 255, "a/" * 200 + "a", "aaaaaaaa/" * 200 + "a"):
        assert not rules.find(path, is_directory=False)


def test_only_final_literal_patterns_are_certain():
    rules = IgnoreRules(["early", "!e*", "*.o", "target/", "a/b"])
    assert sorted(rules.literal_directories()) == ["/a/b", "target"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_from_a_windows_editor(tmp_path, encoding):
    (tmp_path / ".maxwellignore").write_bytes("é/\r\n# note\r\n\r\n*.o".encode(encoding))
    patterns = directory_patterns(tmp_path, ["!a.o"])
    assert patterns == ("é/", "*.o", "!a.o") == directory_patterns(tmp_path, patterns)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (r"printf 'a\n./b' >", ":2: invalid pattern './b'"),
        (r"printf '\351' >", ":1: invalid UTF-8"),
        ("seq 1001 >", "1,000 patterns"),
        ("mkfifo", "not a regular file"),
        ("ln -s .gitignore", "must not be a symlink"),
    ],
)
def test_unusable_file_is_rejected(tmp_path, script, message):
    shell(tmp_path, f"{script} .maxwellignore")
    with pytest.raises(ConfigError, match=message):
        directory_patterns(tmp_path)


@pytest.mark.parametrize(
    ("line", "match", "cause"),
    [
        ("secrets.txt  # passwords", None, "comment"),
        ("secrets.txt\t#passwords, keys", None, "comment"),
        ("  private.key", None, "indent"),
        ("! private.key", " private.key", "indent"),
        (r"data\raw", "dataraw", "backslash"),
        (r"data\*.csv", "data*.csv", "backslash"),
        ("C:/Users/me/key", None, "relative"),
        ("~/key", None, "relative"),
        ("key\t", None, "tab"),
        ("key\xa0", None, "invisible"),
        ("\ufeffkey", None, "invisible"),
        ('"Client notes/"', None, "quotes"),
        ("“key”", None, "quotes"),
        ("*.log, *.tmp", "a.log, b.tmp", "lists"),
        ("*.log *.tmp", "a.log b.tmp", "lists"),
        ("a.key b.key", None, "lists"),
        ("build;dist", "excluded/build;dist", "lists"),
        ("*.{log,tmp}", "deep/a.{log,tmp}", "braces"),
        ("- key", None, "bullet"),
    ],
)
def test_mistaken_line_is_rejected_unless_it_matches(tmp_path, line, match, cause):
    write_tree(tmp_path, {".maxwellignore": f"# note\nexcluded/\n{line}\n", "key": ""})
    with pytest.raises(ConfigError) as caught:
        check_exclusions(tmp_path)
    start, _, end = caught.value.message.partition(" matches nothing; ")
    assert (start, cause in end) == (f"{tmp_path}/.maxwellignore:3: pattern {line!r}", True)
    write_tree(tmp_path, {match or line: ""})
    check_exclusions(tmp_path)


def test_usual_lines_need_not_match(tmp_path):
    lines = ["*.py[cod]", "*.py,cover", "*$py.class", r"\#*\#", r"z\[1]", "[ ,]x", "key  ", "é/"]
    lines += ["Network Trash Folder", "Read me.txt", r"\ a\ ", "  # note", "\t", "!keep", "~$*"]
    lines += ["Icon\r\r", r"\$RECYCLE.BIN/", r"~\$*", r"\.env", r"*.synctex\(busy\)"]
    lines += ["{{cookiecutter.name}}/", "Screenshot *.png"]
    write_tree(tmp_path, {".maxwellignore": "\n".join(lines)})
    check_exclusions(tmp_path)


def test_error_covers_exclude_and_counts_the_other_mistakes(tmp_path):
    write_tree(tmp_path, {".maxwellignore": "".join(f" {n}\n" for n in range(900))})
    with pytest.raises(ConfigError, match=r"^exclude: .* \(and 900 more\)"):
        check_exclusions(tmp_path, [f"{tmp_path}/key"])


def test_random_lines_are_rejected_or_checked(tmp_path):
    generator, checked = random.Random(0), 0
    write_tree(tmp_path, {"a/a": "", "!": "", " ": ""})
    for _ in range(500):
        line = "".join(generator.choices("a!# \t\\[]*/,{}", k=generator.randint(1, 6)))
        (tmp_path / ".maxwellignore").write_text(line)
        with suppress(ConfigError):
            check_exclusions(tmp_path)
            checked += 1
    assert checked


def test_hint_names_the_largest_directory(tmp_path):
    write_tree(tmp_path, {f"web/modules/{n}/f": "" for n in range(20)} | {"z[1]/f": "." * 999_999})
    assert r"--exclude '/z\[1]'" in exclusion_hint(tmp_path, None)
    assert "directory is 'web/modules'" in exclusion_hint(tmp_path, None, by_count=True)
