"""The model calls of a conversation that loops."""

from support.conformance.steps import chat, prompt

LOOP_STEPS = 25


def looping_calls():
    """Returns the calls of a conversation that alternates between two tools, to no avail."""
    messages, calls = [{"role": "user", "content": prompt(output_tokens=900)}], []
    for step in range(LOOP_STEPS):
        function = {"name": ("status", "logs")[step % 2], "arguments": '{"job": "secret"}'}
        call = {"id": f"call_{step}", "type": "function", "function": function}
        messages = [
            *messages,
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": "No change."},
        ]
        calls.append(chat(messages=messages, max_tokens=900))
    return calls
