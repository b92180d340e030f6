"""Draws random sequences of model calls."""

from support.conformance import steps

SERVICES = ("openai", "anthropic", "azure", "gemini", "openrouter")


def random_call(random):
    behavior = {"output_tokens": int(10 ** random.uniform(0, 3.6))}
    behavior |= random.choice(
        [
            *[{}] * 12,
            *[{"cached_tokens": random.randrange(1, 2_000)}] * 3,
            {"omit_usage": True},
            {"disconnect": True},
            {"drop": True},
            {"overload": True},
            {"stream_error": True},
            {"status": random.choice([400, 429, 500])},
        ]
    )
    tokens = int(10 ** random.uniform(1, 3.8))
    text = steps.prompt(tokens, **behavior) + random.choice(["", "数学" * 50, "🙂\n" * 20])
    stream = random.random() < 0.5
    maximum = random.choice([None, 16, 300, 4_096, 16_000])
    claude = {"stream": stream, "max_tokens": maximum or 64_000}
    cache = {"type": "ephemeral", "ttl": random.choice(["5m", "1h"])}
    thinking = {"type": "enabled", "budget_tokens": random.choice([1_024, 8_000])}
    declined = steps.prompt(tokens, decline_after=random.choice([0, 7, 900]), **behavior)
    priority = steps.prompt(tokens, project_tier="priority", **behavior)
    return random.choice(
        [
            steps.chat(text, stream=stream, max_tokens=maximum),
            steps.chat(text, stream=stream, model="gpt-4o-mini", max_completion_tokens=maximum),
            steps.chat(text, stream=stream, model="o3", max_completion_tokens=maximum),
            steps.chat(text, stream=stream, service_tier="priority"),
            steps.chat(priority, stream=stream, max_tokens=maximum),
            steps.response(text, stream=stream, max_output_tokens=maximum),
            steps.response(text, stream=stream, previous_response_id=steps.PREVIOUS_ID),
            steps.response(text, stream=stream, model="gpt-5", service_tier="flex"),
            steps.embedding([text] * random.randint(1, 5)),
            steps.message(text, **claude),
            steps.message(text, **claude, model="claude-haiku-4-5", cache_control=cache),
            steps.message(text, stream=stream, max_tokens=16_000, thinking=thinking),
            steps.message(declined, **claude, fallbacks=[{"model": "claude-opus-4-6"}]),
            steps.azure(text, stream=stream, max_tokens=maximum),
            steps.openrouter(text, stream=stream, max_tokens=maximum),
            steps.gemini(text, stream=stream),
        ]
    )


def random_attempt(random):
    def sequence():
        return [steps.ignore_refusal(random_call(random)) for _ in range(random.randint(1, 5))]

    # The first response starts the stored conversation that later calls continue.
    plan = [steps.response(max_output_tokens=16)]
    for _ in range(random.randint(2, 4)):
        threads = random.choice([1, 1, 3, 8])
        plan.append(steps.parallel(*(sequence() for _ in range(threads))))
    return plan
