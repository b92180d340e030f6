"""Keeps a construct out of the source that Python 3.11.0 to 3.11.4 match wrongly (gh-106052).

After a failed iteration, `(?:...)*+` continues at the wrong position. The equivalent `(?>...)*+`
works in every version. Debian 12 has Python 3.11.2.
"""

import re

from support.guests import REPOSITORY

POSSESSIVE_GROUP_END = re.compile(r"(?<!\\)\)(?:[*+?]|\{+[\w,]+\}+)\+")


def unsafe_groups(source):
    for end in POSSESSIVE_GROUP_END.finditer(source):
        start, depth = end.start(), 1
        while depth:
            start -= 1
            depth += {")": 1, "(": -1}.get(source[start], 0)
        if not source.startswith("(?>", start):
            yield source[start : end.end()]


def test_unsafe_group_is_detected():
    assert list(unsafe_groups("(?>a|(?:b(c))*+)++ (?:d)* e*+")) == ["(?:b(c))*+"]


def test_possessive_groups_are_atomic():
    paths = (REPOSITORY / "python/maxwell").rglob("*.py")
    assert [(path, group) for path in paths for group in unsafe_groups(path.read_text())] == []
