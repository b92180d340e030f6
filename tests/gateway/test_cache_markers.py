"""`--discount cache` against a provider that follows Claude's cache rules and keeps an invoice."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import get_args, get_type_hints

import pytest
from anthropic.types.beta import BetaContentBlockParam
from typing_extensions import is_typeddict

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.worker.caching import cache_discount, marker_places
from maxwell.views.discount_format import discount_lines
from support.gateway.harness import GatewayHarness, ThreadGateway, wait_until
from support.gateway.session import session
from support.provider import ANSWER, MarkedCache, billing, directive
from support.scripted.bedrock import SONNET, Bedrock

MODELS = {"messages": "claude-sonnet-4-5", "openrouter": "anthropic/claude-sonnet-4-5"}
MARKER = {"cache_control": {"type": "ephemeral"}}


@contextmanager
def caching(microusd=None, *, discounts=("cache",), options=None, **rules):
    gateway = {"discounts": discounts} | (options or {})
    with session(microusd, gateway=gateway, output_tokens=10) as s:
        s.provider.traffic.marked_cache = MarkedCache(**rules)
        yield s
    assert s.billed_microusd == s.invoice.total_microusd


def text(words):
    return {"type": "text", "text": words}


def history(step, task="a", result=str):
    messages = [{"role": "user", "content": f"Task {task}. " + "word " * 4_000}]
    for number in range(step):
        messages.append({"role": "assistant", "content": ANSWER})
        messages.append({"role": "user", "content": result(f"Result {number}. " * 40)})
    return messages


def send(s, messages, api="messages", maximum=500, **more):
    """Returns whether the provider got other messages."""
    reply = s.call(api, maximum=maximum, model=MODELS[api], messages=messages, **more)
    assert reply.status_code == 200, reply.text
    return s.last_body["messages"] != messages


def converse(s, steps, task="a", result=str, **more):
    return [send(s, history(step, task, result), **more) for step in range(steps)]


def cost_ratio(s):
    """Returns the cost against that without markers, and checks the stated saving."""
    plain = sum(3 * line.input_tokens + 15 * line.output_tokens for line in s.invoice.lines)
    assert sum(call.cache_saved_microusd for call in s.records()) == plain - s.billed_microusd
    return s.billed_microusd / plain


@pytest.mark.parametrize(("api", "stream"), [("messages", True), ("openrouter", False)])
def test_a_conversation_saves_what_the_bill_predicts_without_the_option(api, stream):
    with caching() as marked:
        assert converse(marked, 20, api=api, stream=stream) == [False] + [True] * 19
    with caching(discounts=()) as plain:
        assert not any(converse(plain, 20, api=api, stream=stream))
    assert cost_ratio(marked) <= 0.25
    missed = sum(call.cache_missed_microusd for call in plain.records())
    assert missed == plain.billed_microusd - marked.billed_microusd
    expected = history(19)
    for index in (36, 38):
        expected[index]["content"] = [text(expected[index]["content"]) | MARKER]
    assert marked.last_body == plain.last_body | {"messages": expected}


@pytest.mark.parametrize("operation", ["converse", "converse-stream", "invoke"])
def test_bedrock_gets_the_markers_of_each_api(operation):
    with Bedrock() as bedrock:
        bedrock.marked_cache = MarkedCache()
        gateway = ThreadGateway(Purse(None, None), discounts=("cache",))
        with closing(GatewayHarness(gateway, bedrock.environ(has_token=True))) as run:
            url = f"{run.variables['AWS_ENDPOINT_URL_BEDROCK_RUNTIME']}/model/{SONNET}/{operation}"
            for step in range(3):
                body = {"messages": history(step)}
                if operation == "invoke":
                    body |= {"anthropic_version": "bedrock-2023-05-31", "max_tokens": 10}
                else:
                    for message in body["messages"]:
                        message["content"] = [{"text": message["content"]}, {"document": {}}]
                assert run.http().post(url, json=body).status_code == 200
    (bill,) = run.close()
    assert (bill.marked, bill.cost_microusd) == (2, sum(bedrock.invoice))
    assert bill.cached_tokens > 5_000


def test_single_calls_and_marked_requests_are_unchanged():
    with caching() as s:
        for question in "abbc":
            assert not send(s, [*history(3)[:-1], {"role": "user", "content": question}])
        assert not any(converse(s, 3, "top level", **MARKER))
        assert not any(converse(s, 3, "system", system=[text("Be brief.") | MARKER]))
        assert not any(converse(s, 3, "block", lambda words: [text(words) | MARKER]))
        for step in range(3):
            s.call("openrouter", messages=history(step))
    assert not any(call.changes or call.cache_saved_microusd for call in s.records())


@pytest.mark.parametrize(
    "result",
    [
        lambda words: [text(words)] * 30,
        lambda words: [text(words), text("")],
        lambda words: [{"type": "tool_result", "tool_use_id": "t", "content": words}],
        lambda words: [text(words), {"type": "image", "source": {"data": "AAAA"}}],
        lambda _: "",
    ],
    ids=["beyond the lookback", "empty block", "tool result", "image", "empty message"],
)
def test_each_write_is_read_whatever_a_step_adds(result):
    with caching() as s:
        converse(s, 4, result=result)
    assert [call.cached_tokens > 5_000 for call in s.records()] == [False, False, True, True]
    assert len(s.provider.requests) == 4


@pytest.mark.slow
def test_requests_that_only_a_child_process_may_decode_keep_their_markers():
    messages = history(1)
    with caching() as s:
        converse(s, 2)
        for _ in range(2):
            messages.append({"role": "assistant", "content": ANSWER})
            messages.append({"role": "user", "content": [text("a")] * 20_000})
            assert send(s, messages)
    calls = s.records()
    assert [call.cached_tokens for call in calls[2:]] == [call.input_tokens for call in calls[1:3]]


def test_the_start_of_a_reply_is_not_cached():
    with caching() as s:
        for step in range(3):
            send(s, [*history(step), {"role": "assistant", "content": "Two"}])
    assert s.records()[-1].cached_tokens > 5_000


@pytest.mark.parametrize(
    ("request_at", "ratio_max"),
    [
        (lambda step: {"messages": history(step), "system": f"It is {step}:00."}, 1),
        (lambda step: {"messages": history(step, task=step)}, 1),
        (lambda step: {"messages": history(step, task=step // 2)}, 1.05),
        (lambda step: {"messages": history(0) + history(step)[1:][-2:]}, 1.05),
        (lambda step: {"messages": history(step % 2, task=step // 2)}, 1.05),
    ],
    ids=["system prompt", "first message", "every other step", "window", "two calls each"],
)
def test_changing_prefixes_cost_little_and_other_conversations_still_save(request_at, ratio_max):
    with caching() as s:
        for step in range(20):
            send(s, **request_at(step))
        assert converse(s, 4, "good")[2:] == [True, True]
    calls = s.records()[:20]
    cost = sum(call.used.cost_microusd for call in calls)
    assert cost <= ratio_max * sum(3 * call.input_tokens + 150 for call in calls)
    assert s.records()[-1].cached_tokens > 5_000


@pytest.mark.parametrize("rules", [{"life_s": 0}, {"ignores_markers": True}])
def test_markers_stop_in_a_conversation_whose_writes_are_not_read(rules):
    with caching(**rules) as s:
        assert sum(converse(s, 20)) == 3
        assert [sum(converse(s, 3, task)) for task in "bcde"] == [2, 2, 2, 0]
    assert cost_ratio(s) >= 1
    calls = s.records()[:20]
    lost = -sum(call.cache_saved_microusd for call in calls)
    assert lost <= 0.05 * sum(3 * call.input_tokens for call in calls)


def test_slow_steps_get_no_markers_unless_the_last_call_read_the_cache(monkeypatch):
    now_s = 0
    monkeypatch.setattr(cache_discount, "time", SimpleNamespace(monotonic=lambda: now_s))
    marked = []
    with caching(clock=lambda: now_s) as s:
        for step, gap_s in enumerate([0, 400, 400, 1, 1, 400, 400, 400]):
            now_s += gap_s
            marked.append(send(s, history(step)))
    assert marked == [False] * 3 + [True] * 3 + [False] * 2


@pytest.mark.parametrize("error", ["cache_control: Extra inputs are not permitted", "Bad request"])
def test_a_provider_that_rejects_markers_gets_the_original(error):
    with caching(rejection=error) as s:
        assert not any(converse(s, 6))
    assert sum("cache_control" in json.dumps(one.body) for one in s.provider.requests) == 2
    assert cost_ratio(s) == 1
    assert not any(call.changes for call in s.records())
    assert discount_lines(*s.run.close(), ("cache",)) == [
        "--discount cache saved nothing (the provider rejected the markers of 2 calls)"
    ]


REMINDER = {"role": "system", "clear_at": "next_user_message", "content": "Be brief. " * 200}
TOOL_CHANGE = {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "old"}}


@pytest.mark.parametrize(
    "instructions",
    [
        [REMINDER],
        [REMINDER | {"content": [text("Be brief.")]}] * 5,
        [REMINDER, {"role": "system", "content": "Use metres."}],
        [{"role": "system", "content": [TOOL_CHANGE]}, REMINDER],
        [REMINDER | {"clear_at": "never", "content": "Use metres."}],
    ],
    ids=["one", "several", "before a lasting message", "after a tool change", "never cleared"],
)
def test_conversation_with_reminders_saves_what_was_promised(instructions):
    def run(discounts):
        with caching(discounts=discounts) as s:
            create, messages = s.run.anthropic().beta.messages.create, history(0)
            for step in range(12):
                messages += instructions
                create(model=MODELS["messages"], max_tokens=500, messages=messages)
                messages += history(step + 1)[-2:]
        return s

    marked, plain = run(("cache",)), run(())
    assert len(marked.provider.requests) == 12
    assert all(call.cached_tokens > 5_000 for call in marked.records()[2:])
    assert cost_ratio(marked) < 0.4
    missed = sum(call.cache_missed_microusd for call in plain.records())
    assert missed == pytest.approx(plain.billed_microusd - marked.billed_microusd, rel=0.01)


def test_only_blocks_that_the_sdk_lets_a_program_mark_are_marked():
    blocks = map(get_type_hints, filter(is_typeddict, get_args(BetaContentBlockParam)))
    markable = {get_args(block["type"])[0] for block in blocks if "cache_control" in block}
    assert {"text", *marker_places._MARKABLE_TYPES} <= markable
    assert "thinking" not in markable


@pytest.mark.parametrize("is_per_conversation", [False, True])
@pytest.mark.parametrize(
    ("microusd", "maximum", "is_marked"),
    [(35_000, 50, False), (41_500, 500, False), (46_000, 500, True), (200_000, 64_000, True)],
)
def test_a_call_that_fits_only_unmarked_goes_unmarked(
    microusd, maximum, is_marked, is_per_conversation
):
    options = {"conversation_spend_max_microusd": microusd} if is_per_conversation else {}
    with caching(None if is_per_conversation else microusd, options=options) as s:
        assert converse(s, 2, maximum=maximum) == [False, is_marked]
    assert s.last_body["max_tokens"] >= min(maximum, 5_000)
    assert s.billed_microusd + 15 * (s.last_body["max_tokens"] - 10) <= microusd


def test_markers_continue_up_to_a_soft_limit():
    with caching(options={"is_soft": True, "conversation_spend_max_microusd": 38_000}) as s:
        assert converse(s, 4) == [False, True, True, True]
        refused = s.call("messages", maximum=500, model=MODELS["messages"], messages=history(4))
    assert refused.status_code == 400
    assert cost_ratio(s) < 0.7


def test_savings_of_both_discounts_add_up(tmp_path, monkeypatch):
    name = billing.canonical_name(MODELS["openrouter"])
    tiers = {"default": "4 0.4 20", "flex": "2 0.2 10"}
    monkeypatch.setitem(billing.MODELS, name, replace(billing.MODELS[name], tiers=tiers))
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(f"""
        ["{MODELS["openrouter"]}"]
        input = "4 USD"
        cached_input = "0.4 USD"
        output = "20 USD"
        ["{MODELS["openrouter"]}@flex"]
        input = "2 USD"
        cached_input = "0.2 USD"
        output = "10 USD"
    """)
    gateway = {"discounts": ("cache", "flex")}
    with session(tariff=tariff, gateway=gateway, output_tokens=10) as s:
        s.provider.traffic.marked_cache = MarkedCache()
        assert converse(s, 4, api="openrouter") == [False, True, True, True]
    assert s.last_body["service_tier"] == "flex"
    assert s.billed_microusd == s.invoice.total_microusd
    for call in s.records():
        saved = call.cache_saved_microusd + call.flex_saved_microusd
        assert call.used.cost_microusd + saved == 4 * call.input_tokens + 20 * call.output_tokens


def test_a_call_waits_for_the_funds_of_its_markers():
    other_call = "messages", directive(hold=True), 2_000
    with caching(1_000_000) as s:
        s.provider.release.set()
        s.call(*other_call)
    held_microusd = s.steps[0].amount.cost_microusd
    with caching(41_500 + held_microusd) as s, ThreadPoolExecutor() as pool:
        send(s, history(0))
        pool.submit(s.call, *other_call)
        wait_until(lambda: len(s.invoice.lines) == 2)
        is_marked = pool.submit(send, s, history(1))
        wait_until(lambda: is_marked.done() or s.run.gateway.calls.needs_retry)
        s.provider.release.set()
        assert is_marked.result()
