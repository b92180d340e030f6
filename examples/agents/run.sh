#!/bin/sh
# Agents and a scripted provider, so no API key is needed. One finishes, one loops, and then a crowd
# shares a rate limit.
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
echo
echo "Ten agents share a limit of 600 requests a minute. The urgent one bids 8, and the others bid 2."
out=$(mktemp -d) || exit
trap 'rm -rf "$out"' EXIT
python3 "$here/scripted_provider.py" --requests-per-minute 600 \
    maxwell run "$here/crowd.toml" --quiet --out "$out/crowd" >/dev/null || exit
python3 "$here/waits.py" "$out/crowd"
