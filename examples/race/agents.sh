#!/bin/sh
# Agents scored by tests: the looping agent is starved, and the productive one finishes.
# Extra arguments are options of `maxwell race`.
set -eu
EXAMPLE=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
mkdir "$work/looping" "$work/productive"
exec maxwell race --budget 100J --maximize '(\d+) passed' \
    --vary agent=looping,productive --workdir "$work/{agent}" --env "EXAMPLE=$EXAMPLE" \
    --judge 'python3 -B "$EXAMPLE/check_solution.py"' "$@" \
    -- python3 -B "$EXAMPLE/agent.py" '{agent}'
