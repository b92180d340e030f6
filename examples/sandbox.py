"""Work with a running microVM from Python: commands, files, a web server and a pause.

Run `python sandbox.py`. It starts a temporary node; use `maxwell.connect_sync()` for your own.
"""

import tempfile
import urllib.request

import maxwell

SERVER = ["python", "-u", "-m", "http.server", "8000", "--bind", "127.0.0.1"]

with tempfile.TemporaryDirectory() as work, maxwell.local_node(budget="10 kJ") as node:
    # The VM and everything that runs in it share one budget.
    job = node.submit(SERVER, vm=True, cwd=work, energy_max="5 kJ", publish=[8000])
    print(next(job.logs()))  # The server prints a line once it listens.

    job.write_file("square.sh", 'mkdir -p results; echo $(($1 * $1)) > "results/$1"')
    for number in range(1, 51):
        job.exec(["sh", "square.sh", str(number)], check=True)
    print("7 squared, from a file:", int(job.read_file("results/7")))

    print("paused:", job.pause().paused)
    job.resume()

    with urllib.request.urlopen(f"http://127.0.0.1:{job.ports()[8000]}/results/12") as response:
        print("12 squared, from the server:", int(response.read()))

    job.copy_out("results", ".")
    job.kill()
    print(f"copied the squares to ./results; the VM used {job.wait().used_uj / 1e6:.0f} J")
