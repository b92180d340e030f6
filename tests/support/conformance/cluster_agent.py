"""The agent of task lists that run in a cluster."""

AGENT = """
import os, sys, time, urllib.request

urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions", os.environ["CALL"].encode(),
    dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
)).read()
print(os.environ["V"], file=open("out" + sys.argv[1], "a"))
"""
