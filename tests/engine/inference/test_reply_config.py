"""Parsing of reply rewards and their prompt files."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest

from maxwell.client.upload_selection import pack
from maxwell.config import parse_fleet
from maxwell.config.reply_reward_options import parse_replies
from maxwell.engine.inference.prompt_file import LINE_LENGTH_MAX, PROMPTS_MAX, read_prompts
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from support.engine.inference.reply_helpers import MODEL, SPONSOR, agent, reply_reward

AUDITED = {"tier": "T2", "audit_probability": 0.25}
INVALID_OPTIONS = {
    "T0": ({"tier": "T0"}, "tier T0 is not supported for transformers"),
    "T1": ({"tier": "T1"}, "tier T1 is not supported for transformers"),
    "T2-onnx": ({"tier": "T2", "prompts": None}, "T2 is supported only for the replies"),
    "layers": ({**AUDITED, "audit_layers": 2}, "per-layer sampling is not supported"),
    "temperature": ({"temperature": 0.7}, "non-greedy decoding"),
    "hidden": ({"hide_input": True}, "hidden prompts"),
    "batch": ({"batch": 2}, "batch cannot be combined with prompts"),
    "multiple": ({"pays": "2x"}, "cannot price replies"),
    "unused-stake": ({"stake": "1 J"}, "stake does not apply at tier T3"),
    "no-probability": ({"tier": "T2"}, "requires audit_probability"),
    "equal-stake": ({**AUDITED, "stake": "3 J"}, "does not deter cheating"),
    "huge-stake": ({**AUDITED, "audit_probability": 1e-6, "pays": "9 MJ"}, "the stake exceeds"),
    **{
        f"probability-{value}": ({**AUDITED, "audit_probability": value}, "invalid value")
        for value in (0, -1, 1.5, 1e-7, "nan", "inf", "10%", True)
    },
}


def parse(tmp_path, reward, model=MODEL):
    tables = {"model": [model], "sponsor": [SPONSOR], "reward": [reward]}
    return parse_fleet({**tables, "process": [agent("a")]}, tmp_path)


@pytest.mark.parametrize("case", INVALID_OPTIONS)
def test_invalid_option_is_rejected_by_name(tmp_path, case):
    keys, message = INVALID_OPTIONS[case]
    with pytest.raises(ConfigError, match=message):
        parse(tmp_path, reply_reward(**keys))


def test_source_excludes_onnx_keys(tmp_path):
    with pytest.raises(ConfigError, match="onnx: cannot be combined with source"):
        parse(tmp_path, reply_reward(), {**MODEL, "onnx": "m.onnx"})


@pytest.mark.parametrize("probability", [0.25, "0.25"])
def test_stake_defaults_to_the_minimum(probability):
    keys = {"model": "m", "prompts": "p", "tier": "T2", "audit_probability": probability}
    options = parse_replies(keys, pays_credits=100, what="reward")
    assert (options.audit_probability_ppm, options.stake_credits) == (250_000, 301)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_file_has_one_prompt_per_line(tmp_path, encoding):
    path = tmp_path / "prompts.txt"
    path.write_bytes("\r\n{é}\u2028x\r\n \t\r\n def f(): \nlast".encode(encoding))
    found = [(prompt.line, prompt.text) for prompt in read_prompts(path)]
    assert found == [(2, "{é}\u2028x"), (4, " def f(): "), (5, "last")]


@pytest.mark.parametrize("name", ["prompts.JSONL", "uploaded"])
def test_json_lines_have_a_prompt_or_messages(tmp_path, name):
    message = {"role": "user", "content": "Hi"}
    lines = [{"id": 7, "prompt": "a\nb", "max_tokens": 3}, {"messages": [message]}]
    (tmp_path / name).write_text("\r\n\r\n".join(map(json.dumps, lines)), encoding="utf-8-sig")
    first, second = read_prompts(tmp_path / name)
    assert (first.text, first.max_tokens) == ("a\nb", 3)
    assert (second.line, second.messages, second.max_tokens) == (3, (message,), None)


INVALID_FILES = {
    "empty": ("\n \n", "has 0 prompts"),
    "many": ("{}\n" * (PROMPTS_MAX + 1), "has 16,385 prompts"),
    "long": ("x" * (LINE_LENGTH_MAX + 1), ":1: the line exceeds"),
    "text": ('{"prompt": "a"}\n\nplain', ":3: invalid prompt"),
    "array": ('[{"prompt": "a"}]', ":1: invalid prompt"),
    "nested": ('{"x": ' + "[" * 100_000, ":1: invalid prompt"),
    "surrogate": ('{"prompt": "\\ud800"}', ":1: invalid prompt"),
    "neither": ('{"text": "a"}', ":1: expected either a prompt or messages"),
    "limit": ('{"prompt": "a", "max_tokens": 0}', ":1: invalid prompt"),
    "temperature": ('{"prompt": "a", "temperature": 1}', "non-greedy"),
}


@pytest.mark.parametrize("case", INVALID_FILES)
def test_invalid_prompt_file_is_rejected_with_its_line(tmp_path, case):
    text, message = INVALID_FILES[case]
    (tmp_path / "p.jsonl").write_text(text)
    with pytest.raises(ConfigError, match=message) as raised:
        read_prompts(tmp_path / "p.jsonl")
    assert raised.value.code == "MX1755"


def test_mutated_prompt_files_raise_only_config_errors(tmp_path):
    seed = b'{"prompt": "a\\u00e9", "max_tokens": 9}\n{"messages": [{"role": "u", "content": ""}]}'
    generator = random.Random(1)
    for number in range(500):
        data, path = bytearray(seed), tmp_path / f"{number}.jsonl"
        for _ in range(generator.randint(1, 4)):
            at = generator.randrange(len(data))
            data[at : at + generator.randint(0, 2)] = generator.randbytes(generator.randint(0, 2))
        path.write_bytes(data)
        with suppress(ConfigError):
            assert read_prompts(path)


def test_remote_submission_uploads_prompts_but_not_a_checkpoint(tmp_path):
    (tmp_path / "p.txt").write_text("Hi")
    submission = Submission(fleet="f.toml", folder=str(tmp_path))
    text = '[[reward]]\nprompts = "p.txt"\n[[model]]\nname = "m"\nsource = "{}"'
    (tmp_path / "f.toml").write_text(text.format("hf:a/b"))
    assert "p.txt" in pack(submission, is_away=True).work.files
    (tmp_path / "f.toml").write_text(text.format("checkpoint"))
    with pytest.raises(ConfigError, match="cannot upload the checkpoint directory"):
        pack(submission, is_away=True)
