"""A command can act only on itself, and its requests cannot stall the engine."""

from __future__ import annotations

import json
import socket

import pytest

from maxwell.engine.subsystems.guest_api.server import CONNECTIONS_PER_PROCESS_MAX
from support.engine.guest_api.programs import (
    PREDICATE,
    SPONSORS,
    program,
    run_programs,
    shown,
    source,
)

pytestmark = pytest.mark.native


def test_another_jobs_socket_paths_give_no_access_to_that_job(tmp_path):
    first = """
    json.dump(dict(os.environ), open("draft", "w"))
    os.rename("draft", "environ")
    wait_for(lambda: os.path.exists("done"))
    show(**guest.status())
    """
    second = """
    wait_for(lambda: os.path.exists("environ"))
    os.environ.update(json.load(open("environ")))
    datagrams = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    datagrams.sendto(b"1000001", os.environ["MAXWELL_GUEST"])
    guest.bid(7)
    wait_for(lambda: guest.status()["bid_ppm"] > 6_000_000)
    open("ready", "w")
    wait_for(lambda: os.path.exists("done"))
    show(name=guest.status()["name"], report=failure(guest.report, 1000001))
    """
    outside = []

    def call_from_outside(_):
        """Connects from the engine's own process, which belongs to no job."""
        if (tmp_path / "ready").exists() and not outside:
            outside.append(socket.socket(socket.AF_UNIX))
            outside[0].connect(json.loads((tmp_path / "environ").read_text())["MAXWELL_GUEST_API"])
            outside[0].sendall(b"GET /v1/status HTTP/1.0\r\n\r\n")
            (tmp_path / "done").touch()

    found = run_programs(
        tmp_path,
        program("first", first, rewards=["sieve"], bid_ppm=2_000_000),
        program("second", second),
        sponsors=SPONSORS,
        rewards=[PREDICATE],
        on_view=call_from_outside,
    )
    assert shown(found, "second") == {"name": "second", "report": "no_reward"}
    assert shown(found, "first")["bid_ppm"] <= 2_000_000
    assert (found["first"].beliefs, found["first"].stake_lost_credits) == (0, 0)
    assert "outside the command" in found["first"].warnings[0]
    with outside[0] as client:
        assert client.recv(4096).startswith(b"HTTP/1.1 403 ")


def test_orphan_in_a_new_session_is_still_identified(tmp_path):
    orphan = source("""
    wait_for(lambda: os.getppid() == int(sys.argv[1]))
    show(name=guest.status()["name"])
    open("done", "w")
    """)
    code = f"""
    supervisor = str(os.getppid())
    if os.fork() == 0:
        argv = [sys.executable, "-S", "-c", {orphan!r}, supervisor]
        subprocess.Popen(argv, start_new_session=True)
        os._exit(0)
    wait_for(lambda: os.path.exists("done"))
    """
    found = run_programs(tmp_path, program("parent", code))
    assert shown(found, "parent") == {"name": "parent"}


def test_stalled_and_malformed_requests_do_not_affect_other_jobs(tmp_path):
    careless = f"""
    def status_of(message):
        with connect() as client:
            try:
                client.sendall(message)
            except ConnectionError:
                pass
            return int(client.recv(4096).split()[1])

    post = b"POST /v1/bid HTTP/1.0\\r\\n"
    statuses = [status_of(message) for message in (
        b"\\xff\\x00 nonsense\\r\\n\\r\\n",
        post + b"X: " + b"x" * 100_000,
        post + b"Content-Length: 99999999999\\r\\n\\r\\n",
        post + b"Transfer-Encoding: chunked\\r\\n\\r\\n",
        post + b"Content-Length: 100000\\r\\n\\r\\n" + b"[" * 100_000,
        post + b'Content-Length: 26\\r\\n\\r\\n{{"urgency":1,"name":"you"}}',
        b"GET /v1/bid HTTP/1.0\\r\\n\\r\\n",
        b"GET /v2 HTTP/1.0\\r\\n\\r\\n",
    )]
    stalled = [connect() for _ in range({CONNECTIONS_PER_PROCESS_MAX})]
    for client in stalled:
        client.sendall(post + b"Content-Length: 9\\r\\n\\r\\n{{")
    show(statuses=statuses, over_limit=failure(guest.status))
    open("stalled", "w")
    wait_for(lambda: os.path.exists("served"))
    """
    patient = """
    wait_for(lambda: os.path.exists("stalled"))
    show(name=guest.status()["name"])
    open("served", "w")
    """
    found = run_programs(tmp_path, program("careless", careless), program("patient", patient))
    statuses = [400, 413, 413, 411, 400, 400, 405, 404]
    assert shown(found, "careless") == {"statuses": statuses, "over_limit": "busy"}
    assert shown(found, "patient") == {"name": "patient"}


def test_first_request_is_identified_after_the_main_process_has_exited(tmp_path):
    code = """
    import signal
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    main = os.getpid()
    if os.fork() == 0:
        wait_for(lambda: not os.path.exists(f"/proc/{main}"))
        show(error=failure(guest.status))
    """
    found = run_programs(tmp_path, program("parent", code))
    assert shown(found, "parent") == {"error": None}
