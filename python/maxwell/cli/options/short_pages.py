"""The `-h` pages of the subcommands whose full help is longer than 40 lines at 80 columns.

A page lists the options that the guides use most. Only `-h` imports this module.
`tests/cli/test_help.py` checks each page's size, and compares its options and examples with the
real command.
"""

from __future__ import annotations

from typing import Final

from maxwell.cli.options.help_layout import ShortPage

_JOB_LIMITS: Final = {
    "--spend-max COST": "Dollar limit for each job, such as 0.50USD.",
    "--energy-max ENERGY": "Energy limit for each job, such as 100kJ.",
}
_ISOLATION: Final = {
    "--confine": "Run in a sandbox, with no network but model calls.",
    "--vm": "Run in a microVM, with the same restrictions.",
}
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
}
_BATCH_RUN: Final = {"--run DIR": "Run directory of `maxwell run --tasks`."}
_NEXT_RUN: Final = {
    "--total-spend-max COST": "New dollar limit for the whole batch, including what it has "
    "already spent.",
    **_JOB_LIMITS,
    "--soft-limit": "Only stop new calls at a dollar limit; the calls in flight can exceed it.",
    "--parallel N": "Run at most N jobs at once.",
    "--env NAME=VALUE": "Set or replace a variable of the jobs.",
    "--wait": "Wait for a batch on a node. --run always waits.",
}
_JSON: Final = {"--json": "Print as JSON."}
_CSV_OR_JSON: Final = {"--csv": "Print as CSV, with exact values.", **_JSON}
_LEECHES: Final = "Scientists find primes for a reward. Leeches use energy without any result."
_LEECH_RUNS: Final = {
    "--joules-per-core J": "Energy per core for each scheduler's run.",
    "--cores N": "Number of CPU cores to use.",
    **_JSON,
}

_RUN: Final = ShortPage(
    usage="[OPTIONS] -- COMMAND [ARGS]...",
    text="A FLEET.toml, MODULE.wasm or SCRIPT.py can replace `-- COMMAND`.",
    sections={
        "Options": {
            **_JOB_LIMITS,
            "--timeout TIME": "Time limit, such as 75s; in a batch, for each job.",
            **_ISOLATION,
            "--allow-host NAME": "Let a sandbox or VM connect to this host.",
            "--sandboxes": "Serve E2B sandboxes to the command.",
            "--name NAME": "Name of the job or batch.",
            "--out DIR": "Run directory for the results; default runs/NAME-N.",
        },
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
        "Options": {
            "--wait": "Wait, and pass the output and exit code through.",
            "--name NAME": "Name of the job or batch.",
            "--workdir DIR": "Working directory of the command.",
            "--env NAME=VALUE": "Set an environment variable.",
            **_JOB_LIMITS,
            **_ISOLATION,
            "--restart POLICY": "When to restart: never, lost, on-failure or always.",
            "--carry": "Run on any cluster node, in a copy of the directory.",
        },
        "Batches": _NEW_BATCH,
    },
    examples=(
        "maxwell submit --name trainer --energy-max 50kJ -- python train.py",
        "maxwell submit --name quiz --tasks tasks.csv --total-spend-max 5USD --wait \\",
        "  --judge 'grep -qxF -- {answer}' -- agent {question}",
    ),
)

_RESUME: Final = ShortPage(
    text="Give the NAME of a job or batch on a node, or a run directory with --run. A batch keeps "
    "its finished attempts, and every option that you omit except --tasks-max. API keys come from "
    "this shell. To give unsolved tasks another try, use `maxwell retry`.",
    sections={
        "Options for a batch": {
            **_BATCH_RUN,
            "--judge COMMAND": "Replace the judge, and score the saved answers again without "
            "paying for them again. It reads an answer on standard input, and exits with 0 to "
            "accept it.",
            "--grade REGEX": "Judge them again, and read grades with this pattern.",
            "--tasks FILE": "Add the new rows of this task list.",
            "--tasks-max N": "Run only the batch's first N tasks.",
            **_NEXT_RUN,
        }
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
    sections={
        "Options": {
            **_BATCH_RUN,
            "--task ID": "Run only this task, from its first step. Repeatable.",
            **_NEXT_RUN,
        }
    },
    examples=(
        "maxwell retry --run runs/quiz-1",
        "maxwell retry quiz --total-spend-max 10USD --wait",
    ),
)

_RACE: Final = ShortPage(
    text="Reads a value from each trial's output, runs the trials that promise the most "
    "improvement per joule, and pauses the rest.",
    sections={
        "Options": {
            "--budget ENERGY": "Energy for all trials together, such as 50kJ. Required.",
            "--spend-max COST": "Dollar limit for all trials together, such as 5USD.",
            "--minimize REGEX": "Pattern whose only group captures the value to minimize.",
            "--maximize REGEX": "Pattern whose only group captures the value to maximize.",
            "--vary NAME=A,B": "Values for {NAME}. Every combination is a trial.",
            "--trials N": "Sample N trials from the values of --vary.",
            "--judge COMMAND": "Shell command that prints the value instead of the trial.",
            "--workdir DIR": "Working directory of each trial; may contain {NAME}.",
            "--out DIR": "Directory for the results; default runs/race-N.",
            "--resume": "Continue or extend the race in --out.",
        }
    },
    examples=(
        "maxwell race --budget 50kJ --minimize 'val_loss=(\\S+)' \\",
        "  --vary lr=0.001,0.01 -- python train.py --lr {lr}",
    ),
)

_CALLS: Final = ShortPage(
    text="Shows each call's model, tools, tokens, cost and timing. With --run, PROCESS defaults to "
    "the run's only batch or job.",
    sections={
        "Options": {
            "--run DIR": "Run directory to read.",
            "-f, --follow": "Print calls as they end. Requires a node.",
            "--by KEY": "Split the bill by `conversation` or by a label, such as `user`.",
            "--transcript": "Print the requests and replies of a task or a batch.",
            **_CSV_OR_JSON,
        }
    },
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
        "Options": {
            "--power POWER": "Power cap, such as 12W.",
            "--budget ENERGY": "Energy budget to use instead of a power cap, such as 500J.",
            "--cells N": "Number of CPU cores for jobs; default all.",
            "--state DIR": "State directory. Clients select it with --node.",
            "--port N": "Port of the local web UI; default 7654.",
            "--http ADDRESS": "Accept remote clients over HTTPS on PORT or HOST:PORT.",
            "--e2b [HOST:]PORT": "Serve sandboxes to E2B's SDKs.",
            "--join BUNDLE|URL": "Join a cluster; see `maxwell cluster init -h`.",
            "--name NAME": "Name of this node in the cluster.",
            "--print-unit": "Print a systemd unit with these options and exit.",
        }
    },
    examples=("maxwell up --power 12W", "maxwell up --join maxwell-cluster/box-1"),
)

_REPORT: Final = ShortPage(
    text="With BATCH or --run, prints each task's outcome, cost and energy. Otherwise, prints the "
    "usage of a node or cluster.",
    sections={
        "Options": {
            **_BATCH_RUN,
            "--by COLUMN": "Compare a batch's tasks by this column or name from --vary.",
            "--html FILE": "Write a page with a batch's scores, answers and transcripts.",
            "--share DIR": "Copy a batch without its secrets, for others to audit.",
            "--with-judge": "Include the judge's columns, output and calls in either.",
            "--since DAY": "First day of usage, such as 2026-11-02 or 7d; default 30d.",
            "--until DAY": "Last day of usage; default today.",
            **_CSV_OR_JSON,
        }
    },
    examples=("maxwell report --run runs/quiz-1 --by model", "maxwell report --since 7d --csv"),
)

_MODEL_REGISTER: Final = ShortPage(
    text="Prints the model's digest, which verifiers use to check proofs.",
    sections={
        "Options": {
            "--calibration X.npy": "Sample inputs from which to derive quantisation scales.",
            "--zk": "Register for proofs that hide the weights.",
            **_JSON,
        }
    },
    examples=("maxwell model register hf:openai-community/gpt2",),
)

_PROVE: Final = ShortPage(
    text="MODEL is a registered model, an ONNX file, hf:OWNER/NAME or a checkpoint directory. A "
    "transformer reads --prompt, and an ONNX model reads X.npy.",
    sections={
        "Options": {
            "-o, --out FILE": "Output file for the proof; required with X.npy.",
            "--prompt TEXT": "Prompt for a language model, or the text to embed.",
            "--max-tokens N": "Maximum length of the reply; default 64.",
            "--zk": "Hide the weights and activations.",
            "--hide-input": "With --zk, also hide an ONNX model's input.",
            "--context HEX": "Bind the proof to these bytes, such as a nonce.",
        }
    },
    examples=(
        "maxwell prove hf:openai-community/gpt2 --prompt 'One, two,'",
        "maxwell prove model.onnx x.npy -o result.proof",
    ),
)

_VERIFY: Final = ShortPage(
    text="Needs no weights, and exits with 1 if the proof is invalid or does not match.",
    sections={
        "Options": {
            "--model DIGEST|NAME": "The expected model. Required.",
            "--input X.npy": "The expected input.",
            "--prompt TEXT": "The expected prompt.",
            "--max-tokens N": "The expected token limit of the reply.",
            "--context HEX": "Bytes that the proof must be bound to.",
            "--opening FILE": "Secret for a hidden input, from `maxwell prove`.",
        }
    },
    examples=("maxwell verify reply.proof --model hf:openai-community/gpt2",),
)

_LAB_HEAT: Final = ShortPage(
    text="The same options always give the same result.",
    sections={
        "Options": {
            "--nodes N": "Number of simulated nodes.",
            "--scenario NAME": "Scenario, such as fan-death, overload or partition.",
            "--seed N": "Random seed.",
            "--picture FILE": "Plot the run to an .svg, .png, .pdf or .gif file.",
            "--ablation": "Compare the thermal policies at four load levels.",
            **_JSON,
        }
    },
)

_LAB_LEECH_SWEEP: Final = ShortPage(
    text=_LEECHES,
    sections={
        "Options": {
            "--out DIR": "Directory for the figures, table and plot. Required.",
            "--leeches N,N,…": "Numbers of leeches per scientist.",
            "--seeds S,S,…": "Random seeds.",
            **_LEECH_RUNS,
        }
    },
)

_LAB_SCIENTIST_VS_LEECH: Final = ShortPage(
    text=_LEECHES,
    sections={
        "Options": {
            "--quick": "Run a short experiment.",
            "--leeches N": "Number of leeches per scientist.",
            "--seed S": "Random seed.",
            **_LEECH_RUNS,
        }
    },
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
