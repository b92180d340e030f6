"""A program that calls a model from inside a sandbox."""

CALL_MODEL = (
    'curl -sf "$OPENAI_BASE_URL/chat/completions" -H "Authorization: Bearer $OPENAI_API_KEY" '
    """-d '{"model": "gpt-4o-mini", "max_tokens": 9, """
    """"messages": [{"role": "user", "content": "Hi"}]}'"""
)
