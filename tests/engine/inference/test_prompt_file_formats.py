"""Tables and JSON documents get a warning when they are read as one prompt per line."""

import csv
import io
import json
import random
from contextlib import suppress

import pytest

from maxwell.engine.inference.prompt_file import read_prompts
from maxwell.errors import ConfigError

SENTENCES = ["Hello, world", "Yes, please", "Why?", 'Say "hi", twice', "a; b | c", "[1, 2] + [3]"]


@pytest.fixture
def warnings(tmp_path):
    def warnings(name, text):
        (tmp_path / name).write_text(text, encoding="utf-8-sig", newline="")
        found = []
        prompts = read_prompts(tmp_path / name, found.append)
        assert prompts
        if "\r" not in text:
            assert [p.text for p in prompts] == [line for line in text.split("\n") if line.strip()]
        return found

    return warnings


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("p.csv", 'id,prompt\n1,"Name a planet,\nplease"\n2,What is entropy?\n', "CSV"),
        ("p.CSV", "1,Why?\n2,How?", "CSV"),
        ("p.csv", "text\nWhy?", "CSV"),
        ("p.csv", '"Name a planet,\nplease"\nWhy?', "CSV"),
        ("p.csv", "sep=;\nNr;Frage\n1;Warum?", "CSV"),
        ("p.csv", "user_prompt\nWhy?", "CSV"),
        ("p.csv", "Prompt Text\nWhy?", "CSV"),
        ("p.csv", "act, description\nWhy?, b", "CSV"),
        ("p.csv", "Task ID,User prompt\n1,Why?\n2,How, so?", "CSV"),
        ("p.csv", '"Why, oh why?"\n"How ""so""?"', "CSV"),
        ("p.tsv", "sentence\nWhy?", "TSV"),
        ("upload", "#,prompt\n1,Why?", "CSV"),
        ("upload", ",0\n0,Why?\n1,How?", "CSV"),
        ("p.txt", "Prompt\nWhy?", "CSV"),
        ("p.txt", "id, prompt\n1, Why?", "CSV"),
        ("p.txt", "id,prompt\n1,Hello, world", "CSV"),
        ("p.txt", "Nr;Frage\n1;Warum?", "CSV"),
        ("p.tsv", "1\tWhy?\n2\tHow?", "TSV"),
        ("upload", "question\texpected answer\nWhy?\tBecause.", "TSV"),
        ("p.txt", '[\n  "Why?",\n  "How?",\n]', "JSON array"),
        ("p.txt", '[{"role": "user", "content": "a"}]\n' * 2, "JSON array"),
        ("p.txt", '{\n  "prompts": ["Why?"]\n}', "JSON object"),
    ],
)
def test_structured_file_warns_by_name(warnings, name, text, kind):
    (warning,) = warnings(name, text)
    assert f"{name} looks like a {kind}" in warning


@pytest.mark.parametrize(
    "text",
    ["Hello,world\nWhy is 1,000 big?", "Summarize, text\nWhy, not?", "Bonjour;merci\nWhy; not"],
)
def test_prompts_that_resemble_a_table_are_kept(warnings, text):
    assert len(warnings("p.txt", text)) <= 1


@pytest.mark.parametrize(
    "text",
    [
        "Hello, world\nGoodbye, world",
        "Question, if I may: why?\nWell, why?",
        "Hi\nWhy, though?",
        "prompt",
        "What is 1,000 + 1?\nWhy?",
        "[INST] Why? [/INST]\n[1, 2]",
        "[1, 2, 3]",
        '["b", "a"] sorted is',
        '"To be, or not to be" is from\nWhy?',
    ],
)
def test_plain_prompts_warn_only_by_suffix(warnings, text):
    assert not warnings("p.txt", text)
    assert warnings("p.csv", text)


def test_word_lists_and_code_are_prompts(warnings):
    for text in ("red,green\none,two", "x = 1;y\nz = 2;w", "\tpass\n\treturn 1", '"Open, a\nb'):
        assert not warnings("p.txt", text)


def test_generated_files_are_classified_without_their_suffix(warnings):
    generator = random.Random(1)
    for _ in range(100):
        prompts = generator.choices(SENTENCES, k=generator.randint(1, 5))
        assert not warnings("upload", "\n".join(prompts))
        table = io.StringIO()
        quoting = generator.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        writer = csv.writer(table, delimiter=generator.choice(",;\t|"), quoting=quoting)
        header = generator.choice([("id", "prompt"), ("", "Text"), ("n", "Frage")])
        writer.writerows([header, *enumerate(prompts)])
        items = generator.choice([prompts, [{"prompt": prompt} for prompt in prompts]])
        for text in (table.getvalue(), json.dumps(items, indent=generator.choice([None, 2]))):
            assert warnings("upload", text)


def test_any_text_gives_prompts_or_a_config_error(warnings):
    generator = random.Random(2)
    pieces = ["id", "prompt", "1e999", "\\ud800", *'[]{}",;\t \n\r\x0c']
    texts = ["".join(generator.choices(pieces, k=8)) for _ in range(500)]
    for text in [*texts, "[" * 100_000, '"' + "x\n" * 100_000]:
        with suppress(ConfigError):
            warnings(generator.choice(["p.txt", "p.csv"]), text)
