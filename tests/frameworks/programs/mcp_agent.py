"""mcp: a client that calls a model, and a server that loads `.env` and calls one too."""

import asyncio
import sys

import dotenv
import openai
from mcp import ClientSession, StdioServerParameters, stdio_client
from mcp.server.fastmcp import FastMCP


def ask() -> str:
    messages = [{"role": "user", "content": "What is 2 + 2?"}]
    reply = openai.OpenAI().chat.completions.create(model="gpt-4o", messages=messages)
    return reply.choices[0].message.content


async def main():
    print(ask())
    server = StdioServerParameters(command=sys.executable, args=[__file__, "serve"])
    async with stdio_client(server) as streams, ClientSession(*streams) as session:
        await session.initialize()
        print((await session.call_tool("ask", {})).content[0].text)


dotenv.load_dotenv()
if sys.argv[1:]:
    application = FastMCP("sums", log_level="ERROR")
    application.add_tool(ask)
    application.run()
else:
    asyncio.run(main())
