"""The readers of git's index and configuration, checked against git."""

import random

import pytest

from maxwell.util.file_trees.write_back.git.config_file import disable_config, parse_config
from maxwell.util.file_trees.write_back.git.index_file import clean_index
from support.git import shell
from support.vm_files import write_tree


@pytest.mark.parametrize("version", [3, 4])
def test_index(tmp_path, version):
    write_tree(tmp_path, dict.fromkeys(["XXXX/hooks/x", "d/" + "n" * 200, "d/o", "e"], ""))
    shell(tmp_path, "git init -q; git add XXXX d; git commit -qm x; git add -N e")
    listed = shell(tmp_path, f"git update-index --index-version {version}; git ls-files -s")
    index = tmp_path / ".git/index"
    data = index.read_bytes()
    index.write_bytes(clean_index(data, is_sha256=False))
    assert shell(tmp_path, "git fsck; git ls-files -s") == listed
    for name in (b".git", b".GIT", b"../a", b"/abc", b"a\0bc"):
        assert clean_index(data.replace(b"XXXX", name), is_sha256=False) is None
    generator = random.Random(version)
    for _ in range(2_000):
        at = generator.randrange(len(data))
        mutated = data[:at] + generator.randbytes(1) + data[at + generator.choice([0, 1, 999]) :]
        if cleaned := clean_index(mutated, is_sha256=False):
            assert clean_index(cleaned, is_sha256=False) == cleaned
    shell(tmp_path, "git update-index --split-index")
    assert clean_index(index.read_bytes(), is_sha256=False) is None


def test_random_configurations(tmp_path):
    pieces = [
        "a",
        "/",
        " b",
        '"c ;#"',
        "\\\nx",
        '\\"',
        "\\\\",
        " ; k = no\nk=z",
        "\r\n[S] K = y",
        "[t]",
    ]
    generator = random.Random(1)
    values = ("".join(generator.choices(pieces, k=4)) for _ in range(500))
    data = "".join(f"[s]\n\tk = {value}\n" for value in values).encode()
    (tmp_path / "config").write_bytes(data)
    listed = shell(tmp_path, "git config -f config -lz").split("\0")[:-1]
    assert ["\n".join(setting) for setting in parse_config(data)] == listed
    disabled = disable_config(data + generator.randbytes(50_000))
    assert disable_config(disabled) == disabled
    (tmp_path / "config").write_bytes(disabled)
    assert shell(tmp_path, "git config -f config -l").count("\n") == 2
