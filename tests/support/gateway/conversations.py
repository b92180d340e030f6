"""Builds conversations with tool calls, for the detection of loops."""

from __future__ import annotations

import json

from msgspec.structs import replace

from maxwell.gateway.worker.loops.conversations import Conversations
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord

OPENING = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Fix job 7."}]


def chat(key, name, arguments, result):
    call = {"id": key, "function": {"name": name, "arguments": json.dumps(arguments)}}
    return [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": key, "content": result},
    ]


def responses(key, name, arguments, result):
    return [
        {"type": "reasoning", "id": key, "encrypted_content": key},
        {"type": "function_call", "call_id": key, "name": name, "arguments": json.dumps(arguments)},
        {"type": "function_call_output", "call_id": key, "output": result},
    ]


def anthropic(key, name, arguments, result):
    call = {"type": "tool_use", "id": key, "name": name, "input": arguments}
    answer = {"type": "tool_result", "tool_use_id": key, "content": result}
    return [
        {"role": "assistant", "content": [{"type": "text", "text": key}, call]},
        {"role": "user", "content": [answer]},
    ]


def gemini(key, name, arguments, result):
    call = {"functionCall": {"name": name, "args": arguments}, "thoughtSignature": key}
    answer = {"functionResponse": {"name": name, "response": {"status": result}}}
    return [{"role": "model", "parts": [call]}, {"role": "user", "parts": [answer]}]


def ollama(_, name, arguments, result):
    return [
        {"role": "assistant", "tool_calls": [{"function": {"name": name, "arguments": arguments}}]},
        {"role": "tool", "tool_name": name, "content": result},
    ]


def converse(key, name, arguments, result):
    call = {"toolUse": {"toolUseId": key, "name": name, "input": arguments}}
    answer = {"toolResult": {"toolUseId": key, "content": [{"json": {"id": result}}]}}
    return [{"role": "assistant", "content": [call]}, {"role": "user", "content": [answer]}]


def text_only(_, name, arguments, result):
    return [
        {"role": "assistant", "content": f"I will check.\n```bash\n{name} {arguments}\n```"},
        {"role": "user", "content": result},
    ]


FORMATS = {
    chat: "messages",
    responses: "input",
    anthropic: "messages",
    gemini: "contents",
    ollama: "messages",
    converse: "messages",
    text_only: "messages",
}


class Job:
    def __init__(self):
        self.now_s = 0
        self.conversations = Conversations(lambda: self.now_s * 10**9)

    def call(self, body, *, model_s=1, failed=False, response=None):
        with self.conversations.follow(latest_step("chat", body)) as conversation:
            record = conversation.annotate(CallRecord(provider="openai", model="m"))
            self.now_s += model_s
            reply = Reply()
            reply.read(response or {})
            used = Amount(0, 0 if failed else 100)
            conversation.settle(replace(record, used=used, failed=failed), reply)
        return record

    def run(self, step_at, *, form=chat, count=30, model_s=1, wait_s=lambda _: 0, shorten=list):
        history = list(OPENING)
        records = [self.call({FORMATS[form]: history})]
        for number in range(count):
            self.now_s += wait_s(number)
            history += form(f"call_{number}", *step_at(number))
            records.append(self.call({FORMATS[form]: shorten(history)}, model_s=model_s))
        return records


def alternating(number):
    return ("status", "logs")[number % 2], {"job": 7}, "No change."


def is_runaway(records):
    return any(record.loop and record.loop.is_runaway for record in records)
