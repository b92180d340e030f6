"""boto3: a plain and a streamed conversation with a model on Amazon Bedrock."""

import os

import boto3

client = boto3.client("bedrock-runtime")
request = {
    "modelId": os.environ["MODEL"],
    "messages": [{"role": "user", "content": [{"text": "What is 2 + 2?"}]}],
}
print(client.converse(**request)["output"]["message"]["content"][0]["text"])
events = client.converse_stream(**request)["stream"]
print("".join(e["contentBlockDelta"]["delta"]["text"] for e in events if "contentBlockDelta" in e))
