"""litellm: a plain, a streamed and an asynchronous completion."""

import asyncio
import os

import litellm

request = {
    "model": os.environ["MODEL"],
    "messages": [{"role": "user", "content": "What is 2 + 2?"}],
}
print(litellm.completion(**request).choices[0].message.content)
stream = litellm.completion(**request, stream=True)
print("".join(chunk.choices[0].delta.content or "" for chunk in stream))
print(asyncio.run(litellm.acompletion(**request)).choices[0].message.content)
