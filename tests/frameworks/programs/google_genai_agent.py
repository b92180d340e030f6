"""google-genai: a token count, a plain call, and a chat with a tool call and a streamed turn."""

import os

from google import genai


def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


client, model = genai.Client(), os.environ["MODEL"]
assert client.models.count_tokens(model=model, contents="What is 2 + 2?").total_tokens
print(client.models.generate_content(model=model, contents="What is 2 + 2?").text)
chat = client.chats.create(model=model, config={"tools": [add]})
print(chat.send_message("What is 2 + 2?").text)
print("".join(chunk.text for chunk in chat.send_message_stream("Are you sure?")))
