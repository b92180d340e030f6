"""Calls Amazon Bedrock with boto3 and with LiteLLM, which signs its requests itself."""

import os

import boto3
import litellm

model = os.environ["MODEL"]
client = boto3.client("bedrock-runtime")
request = {"modelId": model, "messages": [{"role": "user", "content": [{"text": "Name a river."}]}]}
print(client.converse(**request)["output"]["message"]["content"][0]["text"])
for event in client.converse_stream(**request)["stream"]:
    if "contentBlockDelta" in event:
        print(event["contentBlockDelta"]["delta"]["text"])

messages = [{"role": "user", "content": "Name a river."}]
print(litellm.completion(f"bedrock/{model}", messages).choices[0].message.content)
chunks = litellm.completion(f"bedrock/{model}", messages, stream=True)
print("".join(chunk.choices[0].delta.content or "" for chunk in chunks))
