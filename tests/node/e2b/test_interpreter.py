"""Drives the guest's code interpreter on the host, with E2B's own client."""

import base64
import importlib.util
import io
import json
import os
import random
import re
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from e2b import ConnectionConfig, NotFoundException, SandboxException
from e2b_code_interpreter import Sandbox
from packaging.version import Version

import maxwell
from support.program import HANG_S

GUEST = Path(maxwell.__file__).parent / "node/e2b/guest"


class Interpreter:
    def __init__(self, home: Path, port: int) -> None:
        self.home, self.port = home / "work", port
        self.home.mkdir()
        (home / "guest").mkdir()
        for path in GUEST.glob("*.py"):
            shutil.copy(path, home / "guest")
        self.argv = [sys.executable, str(home / "guest/server.py"), str(port)]
        self.env = {"PATH": os.defpath, "HOME": str(home), "KEPT": "sandbox"}
        url = f"http://127.0.0.1:{port}"
        self.sdk = Sandbox(
            sandbox_id="test",
            sandbox_domain="localhost",
            envd_version=Version("0.5.7"),
            envd_access_token=None,
            traffic_access_token=None,
            connection_config=ConnectionConfig(
                api_key="e2b_" + "0" * 40, api_url=url, sandbox_url=url, debug=False
            ),
        )
        self.run = self.sdk.run_code
        self.pid = 0

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), HANG_S)

    @contextmanager
    def started(self, code: str, until: bytes = b"started", **fields):
        """Sends code in chunks, waits for some output, and disconnects at the end."""
        body = json.dumps({"code": code, **fields}).encode()
        chunks = b"".join(b"%x\r\n%b\r\n" % (len(x), x) for x in (body[:5], body[5:], b""))
        with self.connect() as connection, connection.makefile("rb") as response:
            connection.sendall(b"POST /execute HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")
            connection.sendall(chunks)
            assert any(until in line for line in response)
            yield response


@pytest.fixture(scope="module")
def box(tmp_path_factory):
    with socket.socket() as reservation, pytest.MonkeyPatch.context() as patch:
        for name in [x for x in os.environ if x.startswith("E2B_") or x.lower().endswith("_proxy")]:
            patch.delenv(name)
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        box = Interpreter(tmp_path_factory.mktemp("interpreter"), reservation.getsockname()[1])
        with subprocess.Popen(
            box.argv, cwd=box.home, env=box.env, stdout=subprocess.PIPE
        ) as server:
            try:
                assert server.stdout.readline() == b"ready\n"
                box.pid = server.pid
                yield box
                for context in box.sdk.list_code_contexts():
                    box.sdk.remove_code_context(context)
            finally:
                server.kill()


def stdout(execution) -> str:
    assert execution.error is None, execution.error
    return "".join(execution.logs.stdout)


def test_state_results_and_counts(box) -> None:
    first = box.run("x = 20")
    second = box.run("import asyncio\nawait asyncio.sleep(0)\nx + 22")
    assert (first.results, second.text, second.logs.stdout) == ([], "42", [])
    assert second.execution_count == first.execution_count + 1
    assert box.run("'a\\u2028b'").text == "a\u2028b"
    assert box.run("{'a': [1, float('nan')]}").results[0].json == {"a": [1, None]}
    assert box.run("x;").results == box.run("").results == []


def test_output_includes_children(box) -> None:
    code = "import os, sys\nprint('é', end='')\n!echo {1 + 1}; cat\nos.system('echo c >&2');"
    execution = box.run(code)
    assert (stdout(execution), execution.logs.stderr) == ("é2\n", ["c\n"])
    assert box.run("print('a', 1)").logs.stdout == ["a 1\n"]


def test_large_output_is_not_kept(box) -> None:
    def peak_kib(pid) -> int:
        return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])

    pids = box.pid, box.run("import os; os.getpid()").text
    before = [peak_kib(pid) for pid in pids]
    with box.started("for i in range(640): print(str(i % 10) * 100_000)", b"200 OK") as response:
        assert sum(map(len, response)) > 64_000_000
    assert all(peak_kib(pid) - old < 16_000 for pid, old in zip(pids, before, strict=True))


def test_background_output_does_not_block(box) -> None:
    os.mkfifo(box.home / "fifo")
    script = "cat fifo; head -c 1000000 /dev/zero; echo done > fifo"
    box.run(f"import subprocess; child = subprocess.Popen({script!r}, shell=True)")
    (box.home / "fifo").write_text("")
    assert (box.home / "fifo").read_text() == "done\n"


def test_rich_results(box) -> None:
    code = """
        from IPython.display import *
        display(HTML('<b>h</b>'), Markdown('*m*'), Latex('$l$'), JSON({'j': 1}), Javascript('f()'))
        display({'application/pdf': b'%PDF', 'image/svg+xml': '<svg/>', 'a/b': [1]}, raw=True)
        7
    """
    html, markdown, latex, data, script, raw, main = results = box.run(code).results
    assert (html.html, markdown.markdown, latex.latex) == ("<b>h</b>", "*m*", "$l$")
    assert (data.json, script.javascript, main.text) == ({"j": 1}, "f()", "7")
    assert (base64.b64decode(raw.pdf), raw.svg, raw.extra) == (b"%PDF", "<svg/>", {"a/b": [1]})
    assert [result.is_main_result for result in results] == [False] * 6 + [True]


@pytest.mark.slow
def test_figures_images_and_data_frames(box) -> None:
    context = box.sdk.create_code_context()
    loaded = "import sys; [x for x in ('matplotlib', 'pandas', 'jedi') if x in sys.modules]"
    assert box.run(loaded, context=context).text == "[]"
    for code in (
        "import matplotlib.pyplot as plt; plt.plot([1, 2]); plt.show()",
        "plt.plot([2, 1]);",
        "%matplotlib inline\nplt.plot([2, 1]);",
        "from PIL import Image; Image.new('RGB', (2, 2))",
    ):
        (result,) = box.run(code, context=context).results
        assert base64.b64decode(result.png).startswith(b"\x89PNG")
    assert base64.b64decode(result.jpeg).startswith(b"\xff\xd8")
    code = (
        "import pandas as pd; pd.DataFrame({'a': [1.5, None], 2: pd.to_datetime(['2020', None])})"
    )
    (result,) = box.run(code, context=context).results
    assert result.data == {"a": [1.5, None], "2": ["2020-01-01T00:00:00", None]}
    assert "<table" in result.html


@pytest.mark.parametrize(
    ("code", "name", "value"),
    [
        ("1 / 0", "ZeroDivisionError", "division by zero"),
        ("def f(:", "SyntaxError", "invalid syntax"),
        ("class Final(BaseException): ...\nraise Final('safe:1')", "Final", "safe:1"),
        ("raise ExceptionGroup('g', [OSError()])", "ExceptionGroup", "g"),
        ("import sys; sys.exit(3)", "SystemExit", "3"),
        ("input()", "EOFError", "EOF"),
        ("%nothing", "UsageError", "%nothing"),
    ],
)
def test_errors_keep_the_state(box, code: str, name: str, value: str) -> None:
    box.run("kept = 1")
    errors = []
    execution = box.run(code, on_error=errors.append)
    (error,) = errors
    assert (error.name, execution.logs.stdout, execution.logs.stderr) == (name, [], [])
    assert value in error.value
    assert code.splitlines()[-1].lstrip("%") in error.traceback
    assert box.run("kept").text == "1"


def test_variables_are_restored(box) -> None:
    code = "!echo $KEPT ${ADDED:-unset}"
    assert stdout(box.run(code, envs={"KEPT": "a", "ADDED": "b"})) == "a b\n"
    assert stdout(box.run(code)) == "sandbox unset\n"


def test_code_imports_its_own_modules(box) -> None:
    for name in ("server", "rich_results"):
        (box.home / f"{name}.py").write_text("mine = 1")
    code = "import importlib; importlib.invalidate_caches(); import server, rich_results"
    assert box.run(f"{code}; server.mine + rich_results.mine").text == "2"


def test_languages(box) -> None:
    assert stdout(box.run("echo $A {x}; pwd", "bash", envs={"A": "a"})) == f"a {{x}}\n{box.home}\n"
    assert "exit status 3" in box.run("exit 3", "bash").error.value
    with pytest.raises(SandboxException, match=r"400.*'java' is not supported"):
        box.run("1", "java")
    with pytest.raises(SandboxException, match=r"400.*'r' is not supported"):
        box.sdk.create_code_context(language="r")


def test_contexts(box, tmp_path: Path) -> None:
    context = box.sdk.create_code_context(cwd=str(tmp_path))
    assert box.sdk.list_code_contexts()[-1] == context
    assert box.run("import os; own = os.getcwd(); own", context=context).text == str(tmp_path)
    assert box.run("own").error.name == "NameError"
    box.sdk.restart_code_context(context)
    execution = box.run("own", context=context)
    assert (execution.error.name, execution.execution_count) == ("NameError", 1)
    with box.started("!echo started; sleep 1000", context_id=context.id) as response:
        box.sdk.remove_code_context(context)
        assert b"was removed" in response.read()
    with pytest.raises(NotFoundException, match="no such context"):
        box.run("1", context=context)
    with pytest.raises(SandboxException, match=r"400.*no such directory"):
        box.sdk.create_code_context(cwd="missing")


def test_concurrent_executions_queue(box) -> None:
    box.run("n = 0")
    code = "m = n; import time; time.sleep(0.001); n = m + 1; print(n)"
    with ThreadPoolExecutor(8) as pool:
        outputs = pool.map(lambda _: int(stdout(box.run(code))), range(24))
        assert sorted(outputs) == list(range(1, 25))


@pytest.mark.parametrize(
    "wait",
    ["time.sleep(1000)", "!sleep 1000", "while True: print(1)", "while True: display(1)"],
)
def test_leaving_interrupts_and_keeps_the_state(box, wait: str) -> None:
    code = f"import time; step = 1; print('started')\n{wait}\nstep = 2"
    with box.started(code), box.started("step = 3", b"200 OK"):
        pass
    assert box.run("step", timeout=HANG_S).text == "1"


def test_leaving_cancels_an_await(box) -> None:
    code = "import asyncio; gate = asyncio.Event(); step = 1; print('started')"
    with box.started(f"{code}\nawait gate.wait()\nstep = 2"):
        pass
    assert box.run("gate.set(); await asyncio.sleep(0.01); step").text == "1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("os._exit(7)", "exited with status 7"),
        ("os.kill(os.getpid(), 11)", "Segmentation fault"),
        ("os.kill(os.getpid(), 9)", "out of memory"),
        ("os._exit(1) if os.fork() else time.sleep(1000)", "exited with status 1"),
    ],
)
def test_a_dead_kernel_is_reported_and_replaced(box, code: str, reason: str) -> None:
    execution = box.run(f"import os, time; lost = 1; print('last words')\n{code}")
    assert execution.logs.stdout == ["last words\n"]
    assert reason in execution.error.value
    assert "state is lost" in execution.error.value
    assert box.run("lost").error.name == "NameError"


@pytest.mark.slow
def test_a_death_between_calls_is_reported(box) -> None:
    os.kill(int(box.run("import os; os.getpid()").text), 9)
    assert box.run("1").error.name == "KernelDied"
    assert box.run("1").text == "1"


@pytest.mark.slow
def test_code_that_ignores_interrupts_is_killed(box) -> None:
    with box.started(
        "import signal; signal.signal(2, signal.SIG_IGN); print('started')\nwhile 1: signal.pause()"
    ):
        pass
    assert "ignored interrupts" in box.run("1").error.value
    assert box.run("1").text == "1"


def test_second_instance_and_missing_ipython(box) -> None:
    options = {"env": box.env, "capture_output": True, "text": True, "timeout": HANG_S}
    second = subprocess.run(box.argv, **options)
    assert (second.returncode, second.stdout, second.stderr) == (0, "ready\n", "")
    bare = subprocess.run([box.argv[0], "-S", *box.argv[1:]], **options)
    assert (bare.returncode, bare.stdout, bare.stderr.count("\n")) == (1, "", 1)
    assert "no IPython" in bare.stderr


@pytest.mark.parametrize(
    ("start", "body", "status"),
    [
        ("GET /health", "", 200),
        ("GET /other", "", 404),
        ("POST /execute", "[", 400),
        ("POST /execute", '{"code": 1}', 400),
        ("POST /execute", '{"code": "", "env_vars": {"a=": ""}}', 400),
        ("POST /execute", '{"code": "", "env_vars": {"a": "\\u0000"}}', 400),
        ("POST /contexts", '{"cwd": "\\u0000"}', 400),
    ],
)
def test_statuses(box, start: str, body: str, status: int) -> None:
    with box.connect() as connection, connection.makefile("rb") as response:
        connection.sendall(
            f"{start} HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        assert int(response.read().split()[1]) == status


def test_mutated_bodies_are_parsed_or_rejected() -> None:
    spec = importlib.util.spec_from_file_location("messages", GUEST / "messages.py")
    messages = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(messages)
    headers = {"Transfer-Encoding": "chunked"}
    valid = b'3;x\r\n{"e\r\n14\r\nnv_vars": {"a":"b"}}\r\n0\r\nT: 1\r\n\r\n'
    assert messages.parse_env(messages.read_body(headers, io.BytesIO(valid))) == {"a": "b"}
    with pytest.raises(messages.RequestError, match="at most 64 MiB"):
        messages.read_body(headers, io.BytesIO(b"4000001\r\n"))
    generator = random.Random(1)
    for _ in range(3000):
        data = bytearray(valid)
        start = generator.randrange(len(data))
        data[start : start + generator.randrange(3)] = generator.randbytes(generator.randrange(3))
        with suppress(messages.RequestError):
            env = messages.parse_env(messages.read_body(headers, io.BytesIO(data)))
            assert all(isinstance(value, str) for value in env.values())
