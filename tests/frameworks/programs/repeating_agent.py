"""The OpenAI client: makes CALLS chat completions, plain and streamed in turn."""

import os

import openai

client = openai.OpenAI()
request = {"model": "smol", "messages": [{"role": "user", "content": "Tell a long story."}]}
for number in range(int(os.environ["CALLS"])):
    if number % 2:
        list(client.chat.completions.create(**request, stream=True))
    else:
        client.chat.completions.create(**request)
