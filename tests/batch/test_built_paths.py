"""The paths that Python code puts together for each task."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.runtimes.command.own_files.named_paths import NamedPaths


def paths_in(source):
    return NamedPaths(["python3", "-c", source])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("open(os.path.join('out', name + '.txt'), 'w')", {"out/{name}.txt"}),
        ("OUT = Path('out')\n(OUT / f\"{row['id']}.py\").write_text('')", {"out/{id}.py"}),
        ("path = Path('a', 'b', str(task.id))\nopen(path, 'a')", {"a/b/{id}"}),
        ("D = 'a'\nD = 'b'\nopen(f'{D}/{name}.txt', 'w')", {"{D}/{name}.txt"}),
        ("open(os.path.join('keys', name + '.txt'))", set()),
        ("open(os.path.join('out', 'all.txt'), 'w')", set()),
        ("open(directory / name, 'w')", set()),
        ("a = a + a + '.txt'\nopen(a, 'w')", set()),
    ],
)
def test_written_paths(source, expected):
    assert paths_in(source).built_written == expected


def test_text_and_arithmetic_are_no_paths():
    assert paths_in("print('task ' + name + '.', total / count + 1)").built == set()


EXPRESSIONS = st.recursive(
    st.sampled_from(["a", "b", "'x.txt'", "'{'", "'/'", "''", "1", "f'{a}'", "row['id']", "*a"]),
    lambda inner: st.builds(
        str.format,
        st.sampled_from(["({} + {})", "({} / {})", "os.path.join({}, {})", "Path({}, {})"]),
        inner,
        inner,
    ),
)


@settings(derandomize=True, deadline=None)
@given(EXPRESSIONS, EXPRESSIONS, EXPRESSIONS)
def test_any_code_gives_only_paths_with_a_field(a, b, path):
    found = paths_in(f"a = {a}\nb = {b}\nopen({path}, 'w')")
    assert all("{" in one and " " not in one for one in found.built | found.built_written)
