"""Both ends of `maxwell cp` without a node: the agent's `archive` role and the client."""

import io
import os
import random
import resource
import stat
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

import pytest

from maxwell.runtimes.vm.spec import AGENT_PATH
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.archive.tar_stream import stream_path, top_name
from maxwell.util.file_trees.write_back import requested_copy
from maxwell.util.file_trees.write_back.report import Report
from support.git import COMMIT, shell

pytestmark = pytest.mark.skipif(not AGENT_PATH.exists(), reason="the agent is not built")
FILE, DIRECTORY, LINK = tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def agent(mode, path, data=b"", **options) -> bytes:
    done = subprocess.run(
        [AGENT_PATH, "archive", mode, path], input=data, capture_output=True, check=False, **options
    )
    assert done.returncode in range(5), done.stderr
    if done.returncode:
        raise OSError(done.returncode, done.stderr.decode())
    return done.stdout


def pack(path) -> bytes:
    return b"".join(stream_path(path, top_name(path), SkippedPaths()))


def extract(data, name, destination) -> str:
    report = Report()
    with TemporaryFile() as file:
        file.write(data)
        requested_copy.Destination(destination, name).extract(file, report)
    return "\n".join(report.take())


def copy_in(source, destination):
    agent("put-rename", destination, pack(source))


def copy_out(source, destination) -> str:
    return extract(agent("get", source), top_name(source), destination)


both_directions = pytest.mark.parametrize("copy", [copy_in, copy_out])


def archive(*members) -> bytes:
    out = io.BytesIO()
    with tarfile.open(None, "w", out) as tar:
        for name, kind, *target in members:
            member = tarfile.TarInfo(name)
            member.type, member.mode, member.linkname = kind, 0o6755, "".join(target)
            tar.addfile(member)
    return out.getvalue()


def snapshot(root=".", unit_ns=10**6):
    def describe(path):
        if path.is_symlink():
            return os.readlink(path)
        status = path.stat()
        return status.st_mode, status.st_mtime_ns // unit_ns, path.is_file() and path.read_bytes()

    return {str(path.relative_to(root)): describe(path) for path in Path(root).rglob("*")}


def make_tree():
    long = os.fsdecode(b"\xff\n1 size=" + b"x" * 200)
    Path("src", long, "empty").mkdir(parents=True)
    Path("src", long, long).write_bytes(bytes(range(256)) * 5)
    Path("src", long, "l" * 150).symlink_to(f".//{long}")
    for mode in (0o400, 0o664, 0o751):
        Path(f"src/é{mode}").touch()
        Path(f"src/é{mode}").chmod(mode)
    Path("src", long).chmod(0o550)
    for path in Path("src").rglob("*"):
        os.utime(path, (0, 1e9 + 0.25))


@both_directions
@pytest.mark.parametrize(
    ("source", "destination", "result"),
    [
        ("src/f", "new", "new"),
        ("src/f", "file", "file"),
        ("src/f", "dir", "dir/f"),
        ("src/f", "link", "dir/f"),
        ("src", "new", "new/f"),
        ("src", "new/", "new/f"),
        ("src", "new/.", "new/f"),
        ("src/.", "new", "new/f"),
        ("src", "dir", "dir/src/f"),
        ("src/", "dir/", "dir/src/f"),
        ("src/.", "dir", "dir/f"),
        ("src/f", "new/", None),
        ("src/f", "file/", None),
        ("src/f", "missing/new", None),
        ("src/f", "fifo", None),
        ("src/f/", "new", None),
        ("src", "file", None),
        ("src", "missing/new", None),
        ("file", "dir", None),
        ("missing", "new", None),
        ("fifo", "new", None),
        ("/dev/zero", "new", None),
    ],
)
def test_dockers_rules(copy, source, destination, result):
    shell(
        ".", "mkdir -p src dir/file; echo new >src/f; echo old >file; ln -s dir link; mkfifo fifo"
    )
    before = snapshot()
    if result is None:
        with pytest.raises(OSError, match=r"directory|FIFO"):
            copy(source, destination)
        assert snapshot() == before
    else:
        copy(source, destination)
        assert Path(result).read_text() == "new\n"


@both_directions
def test_names_modes_and_times_are_kept(copy):
    make_tree()
    Path("src/large").write_bytes(os.urandom((1 << 20) + 1))
    os.utime("src/large", (0, -5))
    assert not copy("src", "new")
    assert snapshot("new") == snapshot("src")


@both_directions
def test_file_is_replaced_and_not_rewritten(copy):
    shell(
        ".", "mkdir src dir; echo new | tee src/a src/b; echo old >x; ln x dir/a; ln -s ../x dir/b"
    )
    shell(".", "chmod 6750 src/a; mkfifo src/fifo")
    copy("src/.", "dir")
    assert shell(".", "ls -A dir; cat dir/* x").split() == ["a", "b", "new", "new", "old"]
    assert stat.S_IMODE(os.stat("dir/a").st_mode) == 0o750


def test_gnu_tar_reads_and_writes_the_archives():
    make_tree()
    shell(".", "truncate -s 99999 src/sparse; ln src/sparse src/hard; mkdir a b c d")
    shell(".", f"{AGENT_PATH} archive get src | tar xpC a; tar cS src | {AGENT_PATH} archive put b")
    subprocess.run(["tar", "xpC", "c"], input=pack("src"), check=True)
    assert snapshot("a/src", 1) == snapshot("c/src", 1) == snapshot("src", 1)
    assert snapshot("b/src", 10**9) == snapshot("src", 10**9)
    shell(".", f"tar cH pax src/é* | {AGENT_PATH} archive put d")
    assert snapshot("d/src", 1).items() & snapshot("src", 1).items()
    for options in ("cz src", "cH pax src"):  # The second has a line break in a pax record.
        with pytest.raises(OSError, match="tar archive"):
            agent("put", "d", os.fsencode(shell(".", f"tar {options}")))


def test_truncated_archive_fails_and_leaves_no_partial_file():
    shell(".", "seq 300 >f; mkdir dir; echo old >dir/f")
    data = pack("f")
    for size in range(0, len(data) - 512, 256):
        with pytest.raises(tarfile.TarError):
            extract(data[:size], "f", "dir")
        with pytest.raises(OSError, match="truncated"):
            agent("put", "dir", data[:size])
        assert os.listdir("dir") == ["f"]
        assert Path("dir/f").read_text() in ("old\n", Path("f").read_text())


def test_killed_or_failing_agent_keeps_the_old_file():
    shell(".", "truncate -s 4M f; mkdir dir; echo old >dir/f")
    with subprocess.Popen(
        [AGENT_PATH, "archive", "put", "dir"], stdin=subprocess.PIPE, bufsize=0
    ) as put:
        put.stdin.write(pack("f")[: 3 << 20])
        put.kill()
    with pytest.raises(OSError, match=r"Errno 4.*dir/f: File too large"):
        agent(
            "put",
            "dir",
            pack("f"),
            restore_signals=False,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096)),
        )
    assert Path("dir/f").read_text() == "old\n"


@pytest.mark.parametrize(
    "members",
    [
        [],
        [("other", FILE)],
        [("/a", FILE)],
        [(".", DIRECTORY), ("./a", FILE)],
        [("a", FILE), ("other", FILE)],
        [("a", FILE), ("a", DIRECTORY)],
        [("a", DIRECTORY), ("a/../other", FILE)],
        [("a", LINK, "."), ("a/other", FILE)],
        [("a", DIRECTORY), ("a/b", tarfile.LNKTYPE, "other")],
        [("a", DIRECTORY), ("a/" + "x" * 20_000, FILE)],
        [("a", DIRECTORY), *((f"a/{n}", FILE) for n in range(5))],
    ],
)
def test_forged_archive_writes_nothing(members, monkeypatch):
    monkeypatch.setattr(requested_copy, "ENTRIES_MAX", 5)
    with pytest.raises(tarfile.TarError):
        extract(archive(*members), "a", ".")
    assert not os.listdir()


def test_devices_and_links_out_of_the_copy_are_named_and_skipped():
    members = [("a/up", LINK, "../x"), ("a/root", LINK, "/x"), ("a/device", tarfile.CHRTYPE)]
    warnings = extract(archive(("a", DIRECTORY), *members), "a", ".")
    assert all(name in warnings for name, *_ in members)
    assert not os.listdir("a")
    with pytest.raises(OSError, match="symlink"):
        extract(archive(("b", LINK, "a")), "b", ".")


def test_failure_halfway_says_that_the_copy_is_incomplete():
    with pytest.raises(OSError, match="too long; the copy stopped"):
        extract(archive(("a", DIRECTORY), ("a/" + "x" * 300, FILE)), "a", ".")


def test_local_symlinks_are_not_followed():
    shell(
        ".", "mkdir -p src/sub dir other; touch src/sub/f; ln -s ../other dir/sub; ln -s other/f l"
    )
    for source, destination in (("src/.", "dir"), ("src/sub/f", "l")):
        with pytest.raises(OSError, match=r"Not a directory|symlink"):
            copy_out(source, destination)
    assert not os.listdir("other")


def test_repository_arrives_without_hooks_or_settings():
    shell(".", f"git init -q src; cd src; {COMMIT}; git config alias.x log; cp f .git/hooks/update")
    assert "hooks/update" in copy_out("src", "new")
    assert "first" in shell("new", "git log")
    assert "alias" not in shell("new", "git config -l")
    assert not Path("new/.git/hooks/update").exists()
    assert "bare git repository" in copy_out("src/.git", "bare")


def test_local_repository_is_protected():
    shell(
        ".", f"git init -q host; git init -q src; cd src; {COMMIT}; mkdir hooks; cp f hooks/update"
    )
    shell("host", "git config core.hooksPath hooks; mkdir hooks")
    before = snapshot("host/.git")
    for source, destination in (
        ("src/f", "host/.git/config"),
        ("src/f", "host/.git/hooks/update"),
        ("src/f", "host/hooks/update"),
        ("src/.git", "host"),
        ("src/.", "host"),
    ):
        with pytest.raises(OSError, match="protected"):
            copy_out(source, destination)
    assert snapshot("host/.git") == before
    assert Path("host/f").exists()
    assert not os.listdir("host/hooks")


@pytest.mark.parametrize("rounds", [150, pytest.param(3_000, marks=pytest.mark.slow)])
def test_mutated_archives_fail_cleanly(rounds):
    make_tree()
    os.utime("src", (0, 0))
    valid, rng = agent("get", "src"), random.Random(rounds)
    words = [
        b"\0",
        b"\xff" * 12,
        b"\x80",
        b"7" * 11,
        b"nan",
        b"-",
        b"/",
        b"\n",
        *map(str.encode, "01256xgLKS"),
    ]
    for number in range(rounds):
        data = bytearray(valid)
        for _ in range(rng.randint(1, 3)):
            block, word = rng.randrange(0, len(data), 512), rng.choice(words)
            at = block + rng.choice([0, 3, 9, 100, 124, 133, 136, 156, rng.randrange(500)])
            data[at : at + len(word)] = word
            if data[block + 257 : block + 262] == b"ustar":
                data[block + 148 : block + 156] = b" " * 8
                data[block + 148 : block + 155] = b"%06o\0" % sum(data[block : block + 512])
        os.mkdir(str(number))
        with suppress(OSError, tarfile.TarError):
            extract(data, "src", f"{number}/out")
        with suppress(OSError):
            agent("put-rename", f"{number}/in", bytes(data))
        assert set(os.listdir(str(number))) <= {"in", "out"}
