"""Masks the text that differs between two runs of a program that does the same both times.

Each form is that of a known tool or harness. A time or a number anywhere else may be what the task
is about. A form's only group is the part that may differ, and its repetitions are possessive or
bounded, so that a search takes linear time.
"""

from __future__ import annotations

import re
from typing import Final

_MASK: Final = "\N{HORIZONTAL ELLIPSIS}"
_START: Final = r'(?:^|(?<=\\n)|(?<=":")|(?<=": ")|(?<=<output>))'
_END: Final = r'(?=\r?$|\\[rn]|"|</output>)'
"""These delimit a line, also in output that a harness has wrapped in JSON or in tags."""
_REST: Final = r'[^\n\\"<]{1,200}+'
_NUMBER: Final = r"\d{1,12}+(?>\.\d{1,20}+)?+"
_CLOCK: Final = r"\d\d:\d\d(?>:\d\d(?>[.,]\d{1,9}+)?+)?+"
_TIMESTAMP: Final = rf"\d{{4}}-\d\d-\d\d {_CLOCK}(?> [+-]\d{{4}})?+"
_ADDRESS: Final = r"0x[0-9a-fA-F]{8,16}+"
_OUTCOME: Final = r"(?=no tests|\d{1,9}+ (?:passed|failed|error|skip|desel|warn|x[fp]a|tests? col))"

_OUTPUT_LINES: Final = (
    # pytest's last line, and unittest's summary.
    rf"(?>=++ )?+{_OUTCOME}[a-z\d, ]{{1,200}} in ({_NUMBER}(?:s| seconds)(?> \([\d:]++\))?+)"
    rf"(?> =++)?+{_END}",
    rf"Ran \d++ tests? in ({_NUMBER}s){_END}",
    # SymPy's summary, which may be wrapped.
    rf"[= ]*+tests finished: [a-z\d, ]{{1,200}}(?>\n|\\n)?+in (\d++\.\d\d seconds) =*+{_END}",
    # Cargo, Go and Jest.
    rf"test result: [\w .;]{{1,200}} finished in ({_NUMBER}s){_END}",
    rf" *+Finished [^\n\\]{{1,80}} target\(s\) in ((?>\d++m )?+{_NUMBER}s){_END}",
    rf"(?:ok|FAIL) *+(?:\t|\\t)[\w./-]++(?:\t|\\t)({_NUMBER}s)",
    rf" *+--- (?:PASS|FAIL|SKIP): [^\s\\]++ \(({_NUMBER}s)\){_END}",
    rf"Time: {{8}}({_NUMBER} m?s(?>, estimated \d++ s)?+){_END}",
    # `ls -l` and `diff -u` print times unasked. Those of `stat` or of a log may be the subject.
    r"[-bcdlps][-rwxsStT]{9}[.+@]?+ ++\d++ [\w.-]++ ++[\w.-]++ ++[\d.,]++[KMGT]?+ "
    rf"([A-Z][a-z]{{2}} [ \d]\d (?:{_CLOCK}| \d{{4}})|{_TIMESTAMP}) ",
    rf"(?:---|\+\+\+) [^\s\\]++(?:\t|\\t)({_TIMESTAMP}){_END}",
)
_OUTPUT_WORDS: Final = (
    # pytest's last line in colour.
    rf"(?:\x1b|\\u001b)\[3\dm in ({_NUMBER}s)",
    # Python's reprs, also where pytest has shortened them.
    rf" at ({_ADDRESS})(?=>|\\u003e)",
    rf"(?:<|\\u003c)[\w. ]{{1,100}} at ({_ADDRESS})(?=[,;:]| \w)",
    r"\.\.\.((?:a?t? ?0x|x)?[0-9a-f]{6,12}+)(?=>|\\u003e)",
    r" id=(?:'|\\u0027)(\d{12,16}+)(?:'|\\u0027)(?=>|\\u003e)",
    r"/(pytest-of-[\w.-]++/pytest-\d++)",
)
_CODEX_OUTPUT_MARK: Final = r'"wall_time_seconds"|"metadata": ?\{"exit_code"|Wall time:? \d'
_CODEX_OUTPUT_LINES: Final = (
    rf"Wall time:? ({_NUMBER} seconds)(?=(?:\n|\\n)(?:Output:|Process |Total output ))",
    rf"(?:Chunk ID|Original token count): ([0-9a-f]++){_END}",
)
_CODEX_OUTPUT_WORDS: Final = (
    r'"chunk_id": ?"([0-9a-f]++)"',
    r'"original_token_count": ?(\d++)',
    rf'"(?:wall_time|duration)_seconds": ?({_NUMBER}(?>e-\d++)?+)',
)
_HARNESS_MARK: Final = (
    r"x-anthropic-billing-header: |<(?:system-reminder|env|environment_context|system_information)>"
    r"|You have been invoked in the following environment"
)
_HARNESS_LINES: Final = (
    # Claude Code.
    rf"x-anthropic-billing-header: ({_REST})",
    r"Today's date(?: is|:) (\d{4}-\d\d-\d\d)",
    rf"(?> - )?+OS Version: ({_REST})",
    # Codex.
    rf" *+<(?:current_date|timezone)>({_REST})</",
    # mini-swe-agent.
    rf"<system_information>\n(?:Linux|Darwin) ({_REST})\n</system_information>",
)
_HARNESS_WORDS: Final = (
    # Claude Code names a directory after the working directory.
    r"/\.claude/projects/([\w-]++)",
)
_WORD: Final = re.compile(r"\d++(?>[.:-]\d++)++s?+|\w[\w-]*+")
_WORD_LENGTH_MIN: Final = 4
"""A shorter word, such as `0.1` or `12`, is in many replies by chance."""


class Forms:
    """The forms of volatile text in one kind of message.

    Each source is a mark, and the forms of lines and of words in a text that has that mark.
    """

    def __init__(self, *sources: tuple[str, tuple[str, ...], tuple[str, ...]]) -> None:
        self._patterns = [
            (
                re.compile(mark),
                re.compile("|".join((f"{_START}(?:{'|'.join(lines)})", *words)), re.MULTILINE),
            )
            for mark, lines, words in sources
        ]

    def masked(self, text: str, words: set[str]) -> str:
        """Returns a text without its volatile parts, and adds their `quotable_words` to `words`."""

        def mask(match: re.Match[str]) -> str:
            whole, (start, end) = match.string, match.span(match.lastindex or 0)
            words.update(quotable_words(whole[start:end]))
            line = whole[match.start() : start] + _MASK + whole[end : match.end()]
            return line.strip("=")  # pytest's padding depends on the length of the duration.

        for mark, pattern in self._patterns:
            if mark.search(text):
                text = pattern.sub(mask, text)
        return text


TOOL_OUTPUT: Final = Forms(
    ("", _OUTPUT_LINES, _OUTPUT_WORDS),
    (_CODEX_OUTPUT_MARK, _CODEX_OUTPUT_LINES, _CODEX_OUTPUT_WORDS),
)
PROMPT: Final = Forms((_HARNESS_MARK, _HARNESS_LINES, _HARNESS_WORDS))


def quotable_words(text: str) -> set[str]:
    """Returns the words by which one text is seen to quote another.

    >>> sorted(quotable_words("It is 0.12 seconds at 09:30."))
    ['0.12s', '09:30']
    """
    words = _WORD.findall(text.replace(" seconds", "s"))
    return {word for word in words if len(word) >= _WORD_LENGTH_MIN}
