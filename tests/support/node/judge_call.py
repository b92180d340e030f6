"""A model call for the programs of judged jobs."""

CALL = """import os, sys, urllib.request as u
u.urlopen(u.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", sys.argv[1].encode(),
    dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]))).read()"""
