"""The OpenAI or Azure client: chat completions and responses, plain and streamed."""

import os

import openai

client = openai.AzureOpenAI() if "AZURE_OPENAI_ENDPOINT" in os.environ else openai.OpenAI()
model, messages = os.environ["MODEL"], [{"role": "user", "content": "What is 2 + 2?"}]
print(client.chat.completions.create(model=model, messages=messages).choices[0].message.content)
stream = client.chat.completions.create(model=model, messages=messages, stream=True)
print("".join(chunk.choices[0].delta.content or "" for chunk in stream))
print(client.responses.create(model=model, input=messages).output_text)
events = client.responses.create(model=model, input=messages, stream=True)
print("".join(event.delta for event in events if event.type == "response.output_text.delta"))
