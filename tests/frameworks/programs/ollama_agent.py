"""The ollama client: the model list, then chat and generate, plain and streamed."""

import os

import ollama

model, messages = os.environ["MODEL"], [{"role": "user", "content": "What is 2 + 2?"}]
assert ollama.list().models
print(ollama.chat(model, messages).message.content)
print("".join(chunk.message.content for chunk in ollama.chat(model, messages, stream=True)))
print(ollama.generate(model, "What is 2 + 2?").response)
print("".join(chunk.response for chunk in ollama.generate(model, "What is 2 + 2?", stream=True)))
