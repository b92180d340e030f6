"""LangGraph: a tool loop with a checkpointer, then a streamed second turn."""

import os

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

if os.environ["MODEL"].startswith("claude"):
    from langchain_anthropic import ChatAnthropic as Chat
elif "AZURE_OPENAI_ENDPOINT" in os.environ:
    from langchain_openai import AzureChatOpenAI as Chat
else:
    from langchain_openai import ChatOpenAI as Chat


def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


model = Chat(model=os.environ["MODEL"]).bind_tools([add])
builder = StateGraph(MessagesState)
builder.add_node("model", lambda state: {"messages": model.invoke(state["messages"])})
builder.add_node("tools", ToolNode([add]))
builder.add_edge(START, "model")
builder.add_conditional_edges("model", tools_condition)
builder.add_edge("tools", "model")
graph = builder.compile(checkpointer=InMemorySaver())

config = {"configurable": {"thread_id": "test"}}
question = os.environ.get("CONTEXT", "") + "What is 2 + 2?"
print(graph.invoke({"messages": question}, config)["messages"][-1].text)
stream = graph.stream({"messages": "Are you sure?"}, config, stream_mode="messages")
print("".join(chunk.text for chunk, _ in stream))
