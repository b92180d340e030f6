"""Benchmarks EZKL on one ONNX file. `proofs_vs_ezkl.py` runs this in EZKL's environment.

EZKL has no licence and is not a Maxwell dependency; `make bench-ezkl` installs it from PyPI into a
separate environment. Each phase runs in its own process to isolate peak memory. The structured
reference string (SRS) comes from EZKL's insecure test generator.

The SRS is cached. So are the circuit, keys and setup measurements if the keys are small enough;
cached measurements are marked `kept`.

`python ezkl_side.py MODEL.onnx FOLDER CACHE` prints one JSON object.
"""

from __future__ import annotations

import hashlib
import json
import os
import resource
import shutil
import subprocess
import sys
import time
from importlib import import_module, metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

SCALE: Final = 7
"""Fixed-point bits of inputs and weights; EZKL's default, and near the 7 bits of int8."""

PHASE_S_MAX: Final = 900
PHASE_BYTES_MAX: Final = 20 * 2**30

CACHED_KEY_BYTES_MAX: Final = 3 * 2**30
CACHED_FILES: Final = ("settings.json", "circuit", "vk", "pk")


class EzklPipeline:
    """Runs the phases of the EZKL pipeline for one model."""

    def __init__(self, model: Path, folder: Path, cache: Path) -> None:
        self.model = str(model)
        self.folder = folder
        self.cache = cache
        self.ezkl: Any = None

    def at(self, name: str) -> str:
        """Returns the path of a file in the working directory."""
        return str(self.folder / name)

    def logrows(self) -> int:
        """Returns log2 of the circuit's row count."""
        settings = json.loads((self.folder / "settings.json").read_text(encoding="utf-8"))
        return int(settings["run_args"]["logrows"])

    def prepare(self) -> dict[str, object]:
        """Calibrates the settings and compiles the circuit."""
        arguments = self.ezkl.PyRunArgs()
        arguments.input_visibility = arguments.output_visibility = "public"
        arguments.param_visibility = "fixed"
        arguments.input_scale = arguments.param_scale = SCALE
        self.ezkl.gen_settings(self.model, self.at("settings.json"), py_run_args=arguments)
        self.ezkl.calibrate_settings(
            self.at("input.json"), self.model, self.at("settings.json"), "resources", scales=[SCALE]
        )
        self.ezkl.compile_circuit(self.model, self.at("circuit"), self.at("settings.json"))
        return {"logrows": self.logrows()}

    def srs(self) -> Path:
        """Returns the cache path of the reference string for this circuit size."""
        return self.cache / f"kzg-{self.logrows()}.srs"

    def reference_string(self) -> dict[str, object]:
        """Generates the structured reference string unless it is cached."""
        made = self.srs()
        kept = made.exists()
        if not kept:
            part = made.with_suffix(".part")
            self.ezkl.gen_srs(str(part), self.logrows())
            part.rename(made)
        return {"srs_bytes": made.stat().st_size, "kept": kept}

    def setup(self) -> dict[str, object]:
        """Generates the proving and verifying keys."""
        srs = str(self.srs())
        self.ezkl.setup(self.at("circuit"), self.at("vk"), self.at("pk"), srs)
        return {f"{k}_bytes": (self.folder / k).stat().st_size for k in ("pk", "vk")}

    def witness(self) -> dict[str, object]:
        """Generates the witness."""
        self.ezkl.gen_witness(self.at("input.json"), self.at("circuit"), self.at("witness.json"))
        return {}

    def prove(self) -> dict[str, object]:
        """Generates one proof and reports its size."""
        srs = str(self.srs())
        self.ezkl.prove(
            self.at("witness.json"), self.at("circuit"), self.at("pk"), self.at("proof.json"), srs
        )
        proof = json.loads((self.folder / "proof.json").read_text(encoding="utf-8"))["proof"]
        size = len(bytes.fromhex(proof[2:])) if isinstance(proof, str) else len(proof)
        return {"proof_bytes": size}

    def verify(self) -> dict[str, object]:
        """Reports the fastest of three verifications."""
        srs = str(self.srs())
        took: list[float] = []
        for _ in range(3):
            start = time.perf_counter()
            done = self.ezkl.verify(
                self.at("proof.json"), self.at("settings.json"), self.at("vk"), srs
            )
            took.append(time.perf_counter() - start)
            assert done
        return {"wall_s": min(took)}

    def phases(self) -> dict[str, Callable[[], dict[str, object]]]:
        """Returns the phases in execution order."""
        return {
            "prepare": self.prepare,
            "reference_string": self.reference_string,
            "setup": self.setup,
            "witness": self.witness,
            "prove": self.prove,
            "verify": self.verify,
        }


def run_phase(side: EzklPipeline, phase: str) -> None:
    """Runs one phase in this process and prints its time and memory usage."""
    side.ezkl = import_module("ezkl")
    start, cpu = time.perf_counter(), time.process_time()
    result = side.phases()[phase]()
    result.setdefault("wall_s", time.perf_counter() - start)
    result["cpu_s"] = time.process_time() - cpu
    result["rss_bytes"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print("\n" + json.dumps(result), flush=True)


def limit() -> None:
    """Sets a phase's memory limit. Runs in the child before exec."""
    resource.setrlimit(resource.RLIMIT_DATA, (PHASE_BYTES_MAX, PHASE_BYTES_MAX))


class SetupCache:
    """Caches one model's circuit, keys and setup measurements."""

    PHASES: Final = ("prepare", "reference_string", "setup")

    def __init__(self, side: EzklPipeline, version: str) -> None:
        digest = hashlib.sha256(f"{version} {SCALE} ".encode() + Path(side.model).read_bytes())
        digest.update((side.folder / "input.json").read_bytes())
        self.folder = side.cache / "keys" / digest.hexdigest()[:24]
        self.side = side

    def restore(self) -> dict[str, object]:
        """Links cached files into the working directory; returns their measurements, if any."""
        figures = self.folder / "figures.json"
        if not figures.exists():
            return {}
        for name in CACHED_FILES:
            (self.side.folder / name).symlink_to(self.folder / name)
        found: dict[str, dict[str, object]] = json.loads(figures.read_text(encoding="utf-8"))
        return {phase: {**what, "kept": True} for phase, what in found.items()}

    def put(self, results: dict[str, object]) -> None:
        """Moves circuit and keys into the cache and links them, unless they are too large."""
        if (self.side.folder / "pk").stat().st_size > CACHED_KEY_BYTES_MAX:
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        for name in CACHED_FILES:
            shutil.move(self.side.folder / name, self.folder / name)
            (self.side.folder / name).symlink_to(self.folder / name)
        figures = {phase: results[phase] for phase in self.PHASES}
        (self.folder / "figures.json").write_text(json.dumps(figures), encoding="utf-8")


def main() -> None:
    """Runs all phases, each in a child."""
    model, folder, cache = (Path(word).resolve() for word in sys.argv[1:4])
    side = EzklPipeline(model, folder, cache)
    if len(sys.argv) > 4:
        run_phase(side, sys.argv[4])
        return
    cache.mkdir(parents=True, exist_ok=True)
    kept = SetupCache(side, metadata.version("ezkl"))
    results = kept.restore()
    for phase in side.phases():
        if phase in results:
            continue
        command = [sys.executable, __file__, str(model), str(folder), str(cache), phase]
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=PHASE_S_MAX, check=True,
                preexec_fn=limit, env={**os.environ, "HOME": str(folder)},
            )  # fmt: skip
        except (subprocess.TimeoutExpired, subprocess.CalledProcessError) as error:
            results["failed"] = f"{phase}: {error}"
            sys.stderr.write(str(getattr(error, "stderr", ""))[-2_000:])
            break
        results[phase] = json.loads(done.stdout.splitlines()[-1])
        if phase == "setup":
            kept.put(results)
    print(json.dumps(results), flush=True)


if __name__ == "__main__":
    main()
