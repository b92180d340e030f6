"""The `-h` pages of the subcommands whose full help is longer than 40 lines at 80 columns.

A page lists the options that the guides use most, and shows the first sentence of their help. An
option has its own text only if that sentence is too long for the page, or omits what a newcomer
needs. Only `-h` imports this module.

`tests/cli/test_help.py` checks each page's size, and compares its options and examples with the
real command.
"""

from __future__ import annotations

from typing import Final

from maxwell.cli.options.help_layout import ShortPage

_JOB_LIMITS: Final = (
    ("--spend-max COST", "Dollar limit for each job, such as 0.50USD."),
    ("--energy-max ENERGY", "Energy limit for each job, such as 100kJ."),
)
_ISOLATION: Final = (
    ("--confine", "Run in a sandbox, with no network but model calls."),
    ("--vm", "Run in a microVM, with the same restrictions."),
)
_NAME: Final = ("--name NAME", "Name of the job or batch.")
_NEW_BATCH: Final = {
    "--tasks FILE": "Run a job for each row of a CSV, JSON or Excel file. Columns fill {COLUMN} "
    "in the command and the judge.",
    "--total-spend-max COST": "Dollar limit for the whole batch, such as 5USD.",
    "--judge COMMAND": "Shell command that reads a job's output on standard input, and exits "
    "with 0 if the task is solved.",
    "--judge-only COLUMN": "Keep this column from the job, like the answer key.",
    "--judge-timeout TIME": "Time limit for the judge; default 5min.",
    "--vary NAME=A,B": "Compare A and B as {NAME} on every task.",
    "--pick best|cheapest": "Run only what helps to choose a value of --vary.",
    "--escalate NAME=A,B": "Try A as {NAME}, then B on the unsolved tasks.",
    "--tasks-max N": "Run only the first N tasks, as a pilot.",
}.items()
_NEW_TOTAL: Final = (
    "--total-spend-max COST",
    "New dollar limit for the whole batch, including what it has already spent.",
)
_NEXT_RUN: Final = (_NEW_TOTAL, *_JOB_LIMITS, "--soft-limit", "--parallel", "--env", "--wait")
_LEECHES: Final = "Scientists find primes for a reward. Leeches use energy without any result."
_LEECH_RUNS: Final = ("--joules-per-core", "--cores", "--json")

_RUN: Final = ShortPage(
    usage="[OPTIONS] -- COMMAND [ARGS]...",
    text="A FLEET.toml, MODULE.wasm or SCRIPT.py can replace `-- COMMAND`.",
    sections={
        "Options": (
            *_JOB_LIMITS,
            ("--timeout TIME", "Time limit, such as 75s; in a batch, for each job."),
            *_ISOLATION,
            ("--allow-host NAME", "Let a sandbox or VM connect to this host."),
            ("--sandboxes", "Serve E2B sandboxes to the command."),
            _NAME,
            ("--out DIR", "Run directory for the results; default runs/NAME-N."),
        ),
        "Batches (with --tasks)": _NEW_BATCH,
    },
    examples=(
        "maxwell run --spend-max 0.50USD -- python agent.py",
        "maxwell run --name quiz --tasks tasks.csv --total-spend-max 5USD \\",
        "  --judge 'grep -qxF -- {answer}' -- python agent.py {question}",
        "maxwell why --run runs/quiz-1     # the score, the cost and the failures",
        "maxwell resume --run runs/quiz-1  # continue after a pilot or Ctrl-C",
    ),
)

_SUBMIT: Final = ShortPage(
    usage="[OPTIONS] -- COMMAND [ARGS]...",
    text="Start the node with `maxwell up`. A FLEET.toml, MODULE.wasm or SCRIPT.py can replace "
    "`-- COMMAND`.",
    sections={
        "Options": (
            ("--wait", "Wait, and pass the output and exit code through."),
            _NAME,
            ("--workdir DIR", "Working directory of the command."),
            "--env",
            *_JOB_LIMITS,
            *_ISOLATION,
            ("--restart POLICY", "When to restart: never, lost, on-failure or always."),
            ("--carry", "Run on any cluster node, in a copy of the directory."),
        ),
        "Batches": _NEW_BATCH,
    },
    examples=(
        "maxwell submit --name trainer --energy-max 50kJ -- python train.py",
        "maxwell submit --name quiz --tasks tasks.csv --total-spend-max 5USD --wait \\",
        "  --judge 'grep -qxF -- {answer}' -- agent {question}",
    ),
)

_NEW_JUDGE: Final = (
    "--judge COMMAND",
    "Replace the judge, and score the saved answers again without paying for them again. It reads "
    "an answer on standard input, and exits with 0 to accept it.",
)
_RESUME: Final = ShortPage(
    text="Give the NAME of a job or batch on a node, or a run directory with --run. A batch keeps "
    "its finished attempts, and every option that you omit except --tasks-max. API keys come from "
    "this shell. To give unsolved tasks another try, use `maxwell retry`.",
    sections={
        "Options for a batch": (
            "--run",
            _NEW_JUDGE,
            "--grade",
            "--tasks",
            "--tasks-max",
            *_NEXT_RUN,
        )
    },
    examples=(
        "maxwell resume --run runs/quiz-1                    # after Ctrl-C",
        "maxwell resume quiz --total-spend-max 10USD --wait  # on a node",
        "maxwell resume --run runs/quiz-1 --judge 'grep -qixF -- {answer}'",
    ),
)

_RETRY: Final = ShortPage(
    text="Give a BATCH on a node, or a run directory with --run. Solved tasks are not repeated, "
    "and the batch keeps every option that you omit. To continue it or to repair its judge without "
    "paying for extra tries, use `maxwell resume`.",
    sections={"Options": ("--run", "--task", *_NEXT_RUN)},
    examples=(
        "maxwell retry --run runs/quiz-1",
        "maxwell retry quiz --total-spend-max 10USD --wait",
    ),
)

_RACE: Final = ShortPage(
    text="Reads a value from each trial's output, runs the trials that promise the most "
    "improvement per joule, and pauses the rest.",
    sections={
        "Options": (
            "--budget",
            "--spend-max",
            "--minimize",
            "--maximize",
            "--vary",
            "--trials",
            "--judge",
            "--workdir",
            "--out",
            "--resume",
        )
    },
    examples=(
        "maxwell race --budget 50kJ --minimize 'val_loss=(\\S+)' \\",
        "  --vary lr=0.001,0.01 -- python train.py --lr {lr}",
    ),
)

_CALLS: Final = ShortPage(
    text="Shows each call's model, tools, tokens, cost and timing. With --run, PROCESS defaults to "
    "the run's only batch or job.",
    sections={"Options": ("--run", "--follow", "--by", "--transcript", "--csv", "--json")},
    examples=(
        "maxwell calls --run runs/quiz-1",
        "maxwell calls quiz-3 --transcript --run runs/quiz-1",
        "maxwell calls agent --by conversation",
    ),
)

_UP: Final = ShortPage(
    text="It runs until Ctrl-C, and accepts jobs from `maxwell submit`. Options override the "
    "settings in NODE.toml.",
    sections={
        "Options": (
            "--power",
            "--budget",
            "--cells",
            "--state",
            "--port",
            "--http",
            "--e2b",
            "--join",
            "--name",
            "--print-unit",
        )
    },
    examples=("maxwell up --power 12W", "maxwell up --join maxwell-cluster/box-1"),
)

_REPORT: Final = ShortPage(
    text="With BATCH or --run, prints each task's outcome, cost and energy. Otherwise, prints the "
    "usage of a node or cluster.",
    sections={
        "Options": (
            "--run",
            "--by",
            "--html",
            "--share",
            "--with-judge",
            "--since",
            "--until",
            "--csv",
            "--json",
        )
    },
    examples=("maxwell report --run runs/quiz-1 --by model", "maxwell report --since 7d --csv"),
)

_MODEL_REGISTER: Final = ShortPage(
    text="Prints the model's digest, which verifiers use to check proofs.",
    sections={"Options": ("--calibration", "--zk", "--json")},
    examples=("maxwell model register hf:openai-community/gpt2",),
)

_PROVE: Final = ShortPage(
    text="MODEL is a registered model, an ONNX file, hf:OWNER/NAME or a checkpoint directory. A "
    "transformer reads --prompt, and an ONNX model reads X.npy.",
    sections={
        "Options": ("--out", "--prompt", "--max-tokens", "--zk", "--hide-input", "--context")
    },
    examples=(
        "maxwell prove hf:openai-community/gpt2 --prompt 'One, two,'",
        "maxwell prove model.onnx x.npy -o result.proof",
    ),
)

_VERIFY: Final = ShortPage(
    text="Needs no weights, and exits with 1 if the proof is invalid or does not match.",
    sections={
        "Options": ("--model", "--input", "--prompt", "--max-tokens", "--context", "--opening")
    },
    examples=("maxwell verify reply.proof --model hf:openai-community/gpt2",),
)

_LAB_HEAT: Final = ShortPage(
    text="The same options always give the same result.",
    sections={"Options": ("--nodes", "--scenario", "--seed", "--picture", "--ablation", "--json")},
)

_LAB_LEECH_SWEEP: Final = ShortPage(
    text=_LEECHES,
    sections={"Options": ("--out", "--leeches", "--seeds", *_LEECH_RUNS)},
)

_LAB_SCIENTIST_VS_LEECH: Final = ShortPage(
    text=_LEECHES,
    sections={"Options": ("--quick", "--leeches", "--seed", *_LEECH_RUNS)},
)

SHORT_PAGES: Final = {
    "maxwell run": _RUN,
    "maxwell submit": _SUBMIT,
    "maxwell resume": _RESUME,
    "maxwell retry": _RETRY,
    "maxwell race": _RACE,
    "maxwell calls": _CALLS,
    "maxwell up": _UP,
    "maxwell report": _REPORT,
    "maxwell model register": _MODEL_REGISTER,
    "maxwell prove": _PROVE,
    "maxwell verify": _VERIFY,
    "maxwell lab heat": _LAB_HEAT,
    "maxwell lab leech-sweep": _LAB_LEECH_SWEEP,
    "maxwell lab scientist-vs-leech": _LAB_SCIENTIST_VS_LEECH,
}
"""The page of each `help_layout.Command`, by its command path."""
