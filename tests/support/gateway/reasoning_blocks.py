"""The content blocks of replies that reason."""

QUESTION = [{"role": "user", "content": "What is the answer?"}]


def text(words):
    return {"type": "text", "text": words}


def thinking(words):
    return {"type": "thinking", "thinking": [text(words)]}
