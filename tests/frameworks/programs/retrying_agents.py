"""Runs agents with one SDK. Each grows its history and retries a failed step, as agents do."""

import sys
from concurrent.futures import ThreadPoolExecutor

SDK, AGENTS, STEPS = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
ATTEMPTS = 5

if SDK == "openai":
    import openai

    client = openai.OpenAI()

    def ask(history, style):
        messages = [{"role": "user", "content": text} for text in history]
        if style == 0:
            reply = client.chat.completions.create(model="gpt-5", messages=messages)
            return reply.choices[0].message.content
        if style == 1:
            chunks = client.chat.completions.create(model="gpt-4.1", messages=messages, stream=True)
            return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
        with client.responses.stream(model="gpt-5", input=messages) as stream:
            return stream.get_final_response().output_text

elif SDK == "anthropic":
    import anthropic

    client = anthropic.Anthropic()

    def ask(history, style):
        messages = [{"role": "user", "content": text} for text in history]
        request = {"model": "claude-sonnet-4-5", "max_tokens": 8_000, "messages": messages}
        if style == 0:
            return client.messages.create(**request).content[0].text
        with client.messages.stream(**request) as stream:
            return stream.get_final_text()

else:
    from google import genai

    client = genai.Client()

    def ask(history, style):
        request = {"model": "gemini-2.5-flash", "contents": history}
        if style == 0:
            return client.models.generate_content(**request).text
        return "".join(chunk.text for chunk in client.models.generate_content_stream(**request))


def run(number):
    history = [f"Task {number}. " + "Read the code and fix the bug. " * 4 ** (number % 5)]
    for step in range(STEPS):
        for attempt in range(1, ATTEMPTS + 1):
            try:
                answer = ask(history, number % 3)
                break
            except Exception:
                if attempt == ATTEMPTS:
                    raise
        history += [answer, f"Result of step {step}: " + "def f(x): return x + 1\n" * 30]


with ThreadPoolExecutor(4) as pool:
    list(pool.map(run, range(AGENTS)))
