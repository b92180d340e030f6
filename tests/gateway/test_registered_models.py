"""Registered transformers, served to the real OpenAI client by real worker processes."""

import base64
import json
import os
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import numpy as np
import openai
import pytest
from msgspec.structs import replace

import maxwell
from maxwell.engine.drivers.model_calls.served_transformers import (
    describe_transformers,
    resolve_models,
)
from maxwell.errors import ConfigError, ProofError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.billing_ipc import ServedTransformer
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.model_servers.transformers import worker_pool
from maxwell.gateway.worker.model_servers.transformers.request_validation import (
    parse_chat,
    parse_embeddings,
)
from maxwell.gateway.worker.model_servers.transformers.worker_main import StopFilter
from maxwell.proofs import ModelStore, TransformerModel, TransformerProof
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import total
from support.gateway.harness import KILOJOULE, GatewayHarness, ThreadGateway
from support.gateway.model_workers import child_running
from support.gateway.transcripts import Transcript
from support.model_server import tree_cpu_ns
from support.program import await_true
from support.tiny_transformers import write_checkpoint

pytestmark = pytest.mark.slow

CORE_POWER_MW = 2_000
MESSAGES = [{"role": "user", "content": "Hello"}]
LONG_MESSAGES = [{"role": "user", "content": "a" * 900}]
DECODER = ServedTransformer(
    name="chat",
    digest="0" * 64,
    directory="/nonexistent",
    is_encoder=False,
    context_length=256,
    width=24,
    threads=1,
    memory_bytes=1 << 30,
)
ENCODER = replace(DECODER, name="embed", is_encoder=True)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    checkpoints = {
        "chat": write_checkpoint(root / "chat", "llama", max_position_embeddings=1_024),
        "embed": write_checkpoint(root / "embed", "bert"),
    }
    store = ModelStore(root / "models")
    return {
        name: TransformerModel.register(path, store=store) for name, path in checkpoints.items()
    }


class ServingGateway(ThreadGateway):
    transformers = ()

    def start(self, environ):
        return super().start(environ, (), CORE_POWER_MW, self.transformers)


def describe(models):
    return describe_transformers({n: m.files.directory for n, m in models.items()}, {}, threads=1)


@contextmanager
def serving(transformers, purse=None, environ=None, **options):
    purse = purse or Purse(KILOJOULE)
    gateway = ServingGateway(purse, **options)
    gateway.transformers = transformers
    run = GatewayHarness(gateway, {"MAXWELL_TARIFF": "/nonexistent", **(environ or {})})
    run.client = run.openai(max_retries=0)
    try:
        yield run
    finally:
        run.close()
    assert purse.reserved == NOTHING
    assert (purse.spent + purse.overrun).energy_uj == total(run.close()).energy_uj


@pytest.fixture(scope="module")
def client(models):
    with serving(describe(models)) as run:
        yield run.client


def test_a_conversation_that_repeats_itself_is_a_loop(models):
    steps = []
    gateway = ServingGateway(Purse(KILOJOULE), on_step=steps.append)
    gateway.transformers = describe(models)
    step = [{"role": "assistant", "content": "Hi"}, *MESSAGES]
    with closing(GatewayHarness(gateway, {"MAXWELL_TARIFF": "/nonexistent"})) as run:
        create = run.openai().chat.completions.create
        for count in range(10):
            create(model="chat", messages=MESSAGES + step * count, max_tokens=1)
    assert (steps[-1].call.conversation, steps[-1].call.loop.steps) == (1, 8)


class Workers(list):
    """The worker processes that gateways have started, and the number of jobs sent to them."""

    jobs = 0


@pytest.fixture
def workers(monkeypatch):
    started, spawn, send = Workers(), worker_pool._spawn, worker_pool.Worker.send

    def recording_spawn(*arguments):
        started.append(spawn(*arguments))
        return started[-1]

    async def counting_send(worker, job):
        await send(worker, job)
        started.jobs += 1

    monkeypatch.setattr(worker_pool, "_spawn", recording_spawn)
    monkeypatch.setattr(worker_pool.Worker, "send", counting_send)
    return started


def ask(client, messages=MESSAGES, **fields):
    return client.chat.completions.create(
        **{"model": "chat", "messages": messages, "max_tokens": 12, **fields}
    )


def text_of(client, **fields):
    return ask(client, **fields).choices[0].message.content


def stall_proof(run, workers):
    """Suspends a worker, and returns the connection of a proof request that waits for it."""
    ask(run.client)
    workers[0].send_signal(signal.SIGSTOP)
    await_true("the first call is settled", lambda: not run.gateway.in_flight)
    body = json.dumps({"model": "chat", "messages": MESSAGES, "maxwell_proof": True})
    connection = HTTPConnection("127.0.0.1", run.gateway.port)
    headers = {"Authorization": f"Bearer {run.gateway.key}"}
    connection.request("POST", "/openai/v1/chat/completions", body, headers)
    await_true("the worker has the job", lambda: workers.jobs == 2)
    return connection


def verified(encoded, model, context=b""):
    proof = TransformerProof.from_bytes(base64.b64decode(encoded))
    proof.verify(model.digest, context=context)
    return proof


def test_greedy_reply_matches_the_model(client, models):
    model = models["chat"]
    prompt = model.codec.encode_chat(MESSAGES)
    tokens = list(model.generate(prompt, max_tokens=12))
    reply = ask(client, temperature=0, model=model.digest)
    assert reply.choices[0].message.content == model.codec.decode(tokens)
    assert reply.choices[0].finish_reason == "length"
    assert (reply.usage.prompt_tokens, reply.usage.completion_tokens) == (len(prompt), 12)
    assert reply.model_extra == {"maxwell_digest": model.digest}


def test_stream_matches_the_complete_reply(client):
    whole = ask(client, seed=1)
    *chunks, last = ask(client, seed=1, stream=True, stream_options={"include_usage": True})
    text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
    assert text == whole.choices[0].message.content
    assert chunks[-1].choices[0].finish_reason == whole.choices[0].finish_reason
    assert last.usage == whole.usage


def test_sampling_depends_on_the_seed(client):
    first = text_of(client, temperature=2, seed=1)
    assert first == text_of(client, temperature=2, seed=1)
    assert first != text_of(client, temperature=2, seed=-1)
    assert text_of(client, temperature=2, top_p=1e-9) == text_of(client, temperature=0)


def test_reply_ends_before_a_stop_sequence(client):
    text = text_of(client, temperature=2, seed=3)
    reply = ask(client, temperature=2, seed=3, stop=text[3:5])
    assert reply.choices[0].message.content == text.partition(text[3:5])[0]
    assert reply.choices[0].finish_reason == "stop"


def test_context_window_limits_the_reply_and_the_prompt(client):
    reply = ask(client, [{"role": "user", "content": "a" * 1_003}], max_tokens=99, temperature=0)
    assert (reply.usage.total_tokens, reply.choices[0].finish_reason) == (1_024, "length")
    with pytest.raises(openai.BadRequestError, match="1,043 tokens") as raised:
        ask(client, [{"role": "user", "content": "a" * 1_024}], stream=True)
    assert raised.value.code == "context_length_exceeded"
    with pytest.raises(openai.BadRequestError, match=r"input\[1\] has 302 tokens"):
        client.embeddings.create(model="embed", input=["a", "a" * 300])


@pytest.mark.parametrize("encoding", ["float", openai.omit], ids=["float", "base64"])
def test_embeddings_match_the_model(client, models, encoding):
    texts = ["one", "and two"]
    reply = client.embeddings.create(model="embed", input=texts, encoding_format=encoding)
    expected = [models["embed"].embed(text).tolist() for text in texts]
    assert [item.embedding for item in reply.data] == expected
    assert reply.usage.total_tokens == 14


@pytest.mark.parametrize("stream", [False, True])
def test_reply_is_proved(client, models, stream):
    reply = ask(client, stream=stream, extra_body={"maxwell_proof": {"context": "01ab"}})
    encoded = (list(reply)[-1] if stream else reply).maxwell_proof
    proof = verified(encoded, models["chat"], b"\x01\xab")
    assert proof.reply == text_of(client, temperature=0)
    assert list(proof.prompt_tokens) == models["chat"].codec.encode_chat(MESSAGES)
    with pytest.raises(ProofError):
        verified(encoded, models["chat"])


def test_each_embedding_is_proved(client, models):
    options = {"maxwell_proof": True}
    reply = client.embeddings.create(model="embed", input=["a", "b"], extra_body=options)
    for item in reply.data:
        proof = verified(item.maxwell_proof, models["embed"])
        assert np.array_equal(proof.embedding, item.embedding)


def test_models_are_listed(client):
    assert [model.id for model in client.models.list()] == ["chat", "embed"]
    assert client.models.retrieve("embed").owned_by == "maxwell"
    with pytest.raises(openai.NotFoundError, match="use one of"):
        ask(client, model="gpt-4o")
    with pytest.raises(openai.BadRequestError, match="not /responses"):
        client.responses.create(model="chat", input="Hello")


def test_hosted_models_are_forwarded_but_never_proved(provider):
    purse = Purse(None)
    with serving([DECODER], purse, provider.environ) as run:
        with pytest.raises(openai.BadRequestError, match=r"hosted APIs .* cannot be proved"):
            ask(run.client, model="gpt-4o", extra_body={"maxwell_proof": True})
        assert (purse.spent, provider.seen) == (NOTHING, [])
        ask(run.client, model="gpt-4o", extra_body={"maxwell_proof": False})
        assert next(iter(run.client.models.list())).id == "chat"
    assert purse.spent.cost_microusd > 0


def user(content, **fields):
    return {"messages": [{"role": "user", "content": content, **fields}]}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"tools": [{"type": "function"}], "n": 2}, "registered models: tools, n=2"),
        ({"logprobs": True}, "logprobs"),
        ({"response_format": {"type": "json_object"}}, "response_format"),
        ({"frequency_penalty": 0.5}, "frequency_penalty"),
        ({"top_k": 5}, "top_k"),
        (user([{"type": "image_url"}]), "image_url"),
        (user("a", name="b"), r"messages\[0\].name"),
        (user("a", role="tool"), "role='tool'"),
        (user("a" * 9_000), "9,000 characters"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"maxwell_proof": True, "temperature": 0.7}, "temperature=0.7: only greedy"),
        ({"maxwell_proof": True, "top_p": 0.9}, "top_p=0.9: only greedy"),
        ({"maxwell_proof": True, "stop": "."}, "combined with stop"),
        ({"maxwell_proof": {"context": "xyz"}}, "hexadecimal"),
        ({"maxwell_proof": {"nonce": "00"}}, "nonce"),
        ({"input": [[1, 2]]}, r"token IDs.*OpenAIEmbeddings\(check_embedding_ctx_length=False\)"),
        ({"input": "a", "dimensions": 8}, "has 24 dimensions"),
        ({"input": ["a"] * 2_049}, "2048"),
        ({"input": ["a"] * 9, "maxwell_proof": True}, "too many inputs"),
    ],
)
def test_unsupported_requests_are_rejected_by_name(fields, message):
    parse, model = (parse_embeddings, ENCODER) if "input" in fields else (parse_chat, DECODER)
    with pytest.raises(Refusal, match=message):
        parse(fields if "input" in fields else {"messages": MESSAGES, **fields}, model)


def test_default_values_of_unsupported_fields_are_accepted():
    message = {"role": "assistant", "content": "a", "refusal": None, "annotations": []}
    body = {"messages": [message], "n": 1, "tools": [], "presence_penalty": 0.0, "user": "u"}
    assert parse_chat(body | {"stop": None}, DECODER).job.temperature == 1


def test_fuzzed_requests_are_accepted_or_refused():
    generator = random.Random(0)
    keys = [
        "role",
        "content",
        "type",
        "text",
        "context",
        "input",
        "messages",
        "stop",
        "seed",
        "top_p",
        "temperature",
        "n",
    ]
    keys += ["maxwell_proof", "max_tokens", "stream", "stream_options", "dimensions"]
    leaves = [None, True, 0, 1, -1, 0.5, 10**30, "", "user", "text", "00"]

    def value(depth):
        kind = generator.randrange(4) if depth else 0
        if kind < 2:
            return generator.choice(leaves)
        items = [value(depth - 1) for _ in range(generator.randrange(3))]
        return items if kind == 2 else {generator.choice(keys): item for item in items}

    for _ in range(3_000):
        extra = {generator.choice(keys): value(3) for _ in range(generator.randrange(3))}
        with suppress(Refusal):
            parse_chat(user(generator.choice(["a", value(3)])) | extra, DECODER)
        with suppress(Refusal):
            parse_embeddings({"input": "a"} | extra, ENCODER)


def test_stop_filter_is_independent_of_token_boundaries():
    generator = random.Random(0)
    for _ in range(500):
        pieces = ["".join(generator.choices("ab", k=generator.randrange(4))) for _ in range(6)]
        stops, sent = StopFilter(["abba"]), ""
        for index, piece in enumerate(pieces):
            sent += "" if stops.is_stopped else stops.feed(piece, is_last=index == 5)
        assert sent == "".join(pieces).partition("abba")[0]


def test_unserved_endpoints_are_named_and_billed_to_the_registered_model():
    with serving([DECODER]) as run:
        with pytest.raises(openai.BadRequestError, match=r"/chat/completions .* not /completions"):
            run.client.completions.create(model="chat", prompt="Hi")
        with pytest.raises(openai.BadRequestError):
            ask(run.client, n=2)
    assert [(b.provider, b.model, b.refused) for b in run.close()] == [("maxwell", "chat", 2)]


def test_refused_calls_start_no_worker(workers):
    with serving([DECODER], Purse(1_000)) as run:
        for messages, status in ((MESSAGES, 402), (user("a" * (4 << 20))["messages"], 413)):
            with pytest.raises(openai.APIStatusError) as raised:
                ask(run.client, messages)
            assert raised.value.status_code == status
    assert (workers, total(run.close()).energy_uj) == ([], 0)


def test_bill_matches_the_kernel_cpu_time_of_the_worker(models, workers):
    with serving(describe(models)) as run:
        replies = [ask(run.client), ask(run.client, extra_body={"maxwell_proof": True})]
        (worker,) = workers
        used_uj = tree_cpu_ns(worker.pid) * CORE_POWER_MW // 1_000_000
    (bill,) = run.close()
    assert bill.energy_uj == pytest.approx(used_uj, abs=40 * CORE_POWER_MW)
    assert (bill.provider, bill.calls, bill.failed, bill.cost_microusd) == ("maxwell", 2, 0, 0)
    assert bill.output_tokens == sum(reply.usage.completion_tokens for reply in replies)
    assert worker.returncode == -signal.SIGKILL


def test_call_is_cut_off_when_funds_run_out(models, workers):
    with serving(describe(models), Purse(150 * CORE_POWER_MW)) as run:
        with pytest.raises(openai.APIStatusError, match="402"):
            ask(run.client, LONG_MESSAGES, extra_body={"maxwell_proof": True})
        await_true("the worker has exited", lambda: workers[0].returncode == -signal.SIGKILL)
    (bill,) = run.close()
    assert bill.truncated == 1
    assert bill.energy_uj > 0


def test_stalled_proof_blocks_no_other_call_and_ends_on_disconnect(models, workers):
    with serving(describe(models)) as run:
        with closing(stall_proof(run, workers)):
            used_uj = tree_cpu_ns(workers[0].pid) * CORE_POWER_MW // 1_000_000
            assert run.client.embeddings.create(model="embed", input="a").data
        await_true("the worker has exited", lambda: workers[0].returncode == -signal.SIGKILL)
    bill = next(bill for bill in run.close() if bill.model == "chat")
    assert bill.failed == 1
    assert bill.energy_uj == pytest.approx(used_uj, abs=60 * CORE_POWER_MW)


def test_crashed_worker_is_billed_and_replaced(models, workers):
    with serving(describe(models)) as run:
        with closing(stall_proof(run, workers)) as connection:
            os.kill(workers[0].pid, signal.SIGKILL)
            response = connection.getresponse()
            assert response.status == 500
            assert b"worker process of 'chat' exited" in response.read()
        ask(run.client)
    (bill,) = run.close()
    assert (bill.calls, bill.failed, bill.refused, len(workers)) == (3, 1, 0, 2)


def test_concurrent_calls_share_a_bounded_pool(models, workers, monkeypatch):
    with serving(describe(models)) as run, ThreadPoolExecutor(8) as pool:
        texts = set(pool.map(lambda _: text_of(run.client, seed=1), range(8)))
        assert len(texts) == 1
        assert len(workers) <= worker_pool.WORKERS_MAX
        monkeypatch.setattr(worker_pool, "CALLS_MAX", 0)
        with pytest.raises(openai.RateLimitError):
            ask(run.client)


def test_gateways_share_the_worker_limit_of_their_node(models, workers, tmp_path, monkeypatch):
    shared = [replace(m, slots_directory=str(tmp_path), slot_count=1) for m in describe(models)]
    # Only the other gateway's call may evict an idle worker.
    monkeypatch.setattr(worker_pool, "IDLE_TIMEOUT_S", 1e9)
    with serving(shared) as first, serving(shared) as second:
        for run in (first, second, first):
            ask(run.client, max_tokens=1)
            assert sum(is_running(worker.pid) for worker in workers[:-1]) == 0
    assert len(workers) == 3


def test_call_that_gets_no_worker_slot_is_refused_unbilled(models, workers, tmp_path, monkeypatch):
    shared = [replace(m, slots_directory=str(tmp_path), slot_count=0) for m in describe(models)]
    monkeypatch.setattr(worker_pool, "WAIT_TIMEOUT_S", 0)
    purse = Purse(KILOJOULE)
    with serving(shared, purse) as run, pytest.raises(openai.RateLimitError, match="all 0 workers"):
        ask(run.client)
    assert (workers, purse.spent) == ([], NOTHING)


def test_exhausted_hiding_commitment_is_refreshed(tmp_path):
    checkpoint = write_checkpoint(tmp_path / "chat", "gpt2")
    model = TransformerModel.register(
        checkpoint, hiding=True, openings=4, store=ModelStore(tmp_path / "models")
    )
    with serving(describe({"chat": model})) as run:
        for left in range(model.proofs_left, -1, -1):
            reply = ask(run.client, max_tokens=2, extra_body={"maxwell_proof": True})
            verified(reply.maxwell_proof, model)
            assert ("refreshed" in reply.model_extra.get("maxwell_warning", "")) == (left == 0)


def is_running(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


AGENT = f"""
import json, os, sys, urllib.request
body = dict(model="chat", messages={LONG_MESSAGES}, max_tokens=1, stream=True, maxwell_proof=True)
headers = {{"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}}
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
stream = urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers))
print("proving", flush=True)
sys.stdin.read()
"""


def clean_environment(models):
    data_dir = str(models["chat"].files.store.folder.parent)
    kept = ("PATH", "HOME", "PYTHONPATH", "MAXWELL_CACHE_DIR")
    return {n: os.environ[n] for n in kept if n in os.environ} | {"MAXWELL_DATA_DIR": data_dir}


@pytest.mark.parametrize("victim", ["agent", "gateway", "maxwell"])
def test_worker_does_not_outlive_its_owners(models, victim):
    options = ["--json", "--budget", "1kJ", "--model", "chat"]
    with subprocess.Popen(
        [sys.executable, "-m", "maxwell", "-q", "run", *options, "--", sys.executable, "-c", AGENT],
        env=clean_environment(models),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stderr.readline() == b"proving\n"
        gateway = child_running(process.pid, "gateway.main")
        worker = child_running(gateway, "worker_main")
        os.kill(worker, signal.SIGSTOP)
        used_ns = tree_cpu_ns(worker)
        if victim == "agent":
            process.stdin.close()
        else:
            os.kill(gateway if victim == "gateway" else process.pid, signal.SIGKILL)
        await_true("the worker has exited", lambda: not is_running(worker))
        if victim == "agent":
            report = json.loads(process.stdout.read())
            (bill,) = report["processes"][0]["models"]
            billed_ns = int(bill["energy_uj"]) * 10**6 // int(report["model"]["core_power_mw"])
            assert billed_ns == pytest.approx(used_ns, abs=60_000_000)


def test_python_api_serves_a_model(models, monkeypatch):
    environ = clean_environment(models)
    monkeypatch.setenv("MAXWELL_DATA_DIR", environ["MAXWELL_DATA_DIR"])
    code = "import openai; print(openai.OpenAI().embeddings.create(model='a/b', input='x').model)"
    done = maxwell.run(
        [sys.executable, "-c", code],
        budget="1 kJ",
        models=["a/b=embed"],
        env=environ,
        capture_output=True,
        text=True,
    )
    assert done.stdout == "a/b\n", done.stderr
    assert done.bill.request_credits == done.bill.models[0].energy_uj > 0


def test_invalid_model_options_are_rejected():
    for options in (["a=b", "a=c"], [""], ["\x1b"], list("abcdefghijklmnopq")):
        with pytest.raises(ConfigError) as raised:
            resolve_models(options)
        assert raised.value.code == "MX1750"
    with pytest.raises(ConfigError, match="--model cannot be combined with --power"):
        maxwell.run(["true"], power="5 W", models=["chat"])
    with pytest.raises(ConfigError, match="MAXWELL_GATEWAY_SKIP includes openai"):
        describe_transformers({}, {"MAXWELL_GATEWAY_SKIP": "openai"}, threads=1)


def test_a_refused_proof_states_the_provable_length(tmp_path):
    shape = {"max_position_embeddings": 2_048, "num_hidden_layers": 64}
    source = write_checkpoint(tmp_path / "deep", "llama", **shape)
    model = TransformerModel.register(source, store=ModelStore(tmp_path / "models"))
    expected = "at most 1,024 tokens, and a reply of at most 1,000 "
    with (
        serving(describe({"chat": model})) as run,
        pytest.raises(openai.BadRequestError, match=expected),
    ):
        run.client.chat.completions.create(
            model="chat", messages=MESSAGES, max_tokens=1_500, extra_body={"maxwell_proof": True}
        )


def test_replies_are_in_the_transcript(models):
    transcript, request = Transcript(), {"model": "chat", "messages": MESSAGES, "max_tokens": 5}
    with serving(describe(models), owner=transcript) as run:
        whole = run.client.chat.completions.create(**request)
        chunks = run.client.chat.completions.create(**request, stream=True)
        streamed = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
    exchanges = transcript.read()
    assert [one.request for one in exchanges] == [request, request | {"stream": True}]
    texts = [one.reply["choices"][0]["message"]["content"] for one in exchanges]
    assert texts == [whole.choices[0].message.content, streamed]
