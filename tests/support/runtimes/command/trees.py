"""Workloads that spawn process trees and print their total CPU time."""

from __future__ import annotations

BURN = """
import os, resource, sys, time

def burn(seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass

def counted():
    kinds = resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN
    return sum(u.ru_utime + u.ru_stime for u in map(resource.getrusage, kinds))

def say(seconds):
    # Exit immediately, since interpreter shutdown would not be counted.
    os.write(1, str(seconds).encode())
    os._exit(0)
"""

CHILDREN = """
for _ in range(20):
    if os.fork() == 0:
        burn(0.02)
        os._exit(0)
while True:
    try:
        os.wait()
    except ChildProcessError:
        break
say(counted())
"""
"""Twenty children, most of which start and exit between two samples."""

GRANDCHILDREN = """
for _ in range(5):
    if os.fork() == 0:
        if os.fork() == 0:
            burn(0.05)
            os._exit(0)
        os.wait()
        burn(0.01)
        os._exit(0)
    os.wait()
say(counted())
"""

MAKE = """
import subprocess
rule = "all: a b c d e f\\\\na b c d e f:\\\\n\\\\t@%s -S -c 'for i in range(400000): pass'\\\\n"
text = (rule % sys.executable).replace("\\\\n", "\\n").replace("\\\\t", "\\t")
subprocess.run(["make", "-j4", "-f", "-"], input=text, text=True, check=True)
say(counted())
"""

DAEMON = """
read, write = os.pipe()
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
    burn(0.3)
    os.write(write, str(time.process_time()).encode())
    time.sleep(1000)
os.wait()
say(counted() + float(os.read(read, 100)))
"""
"""A double-forked daemon in its own session, which outlives its parent."""

TERMINAL = """
import pty
pid, terminal = pty.fork()
if pid == 0:
    burn(0.2)
    os._exit(0)
os.waitpid(pid, 0)
say(counted())
"""

THREADS = """
import hashlib, threading
data = bytes(1 << 22)
def work():
    while time.thread_time() < 0.15:
        hashlib.sha256(data)
threads = [threading.Thread(target=work) for _ in "ab"]
for thread in threads: thread.start()
for thread in threads: thread.join()
say(counted())
"""

TREES = {
    "children": CHILDREN,
    "grandchildren": GRANDCHILDREN,
    "make": MAKE,
    "daemon": DAEMON,
    "terminal": TERMINAL,
    "threads": THREADS,
}
