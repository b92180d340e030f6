#!/bin/sh
# Two agents and a scripted provider, so no API key is needed. One finishes; the other loops.
here=$(dirname "$0")
run() {
    python3 "$here/scripted_provider.py" \
        maxwell run --name "$1" --spend-max 0.50USD --on-loop stop -- python3 "$here/$1.py"
}
run researcher || exit
echo
if run deployer; then
    echo "error: the looping agent was not stopped" >&2
    exit 1
fi
