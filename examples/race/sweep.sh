#!/bin/sh
# A training sweep: energy goes to the trial that removes the most bits of loss per joule.
# Needs NumPy. Extra arguments are options of `maxwell race`.
exec maxwell race --budget 500J --minimize 'val_bits=(\S+)' --target 2.6 \
    --vary lr=0.001,0.03,0.5,50 --vary width=8,96 "$@" \
    -- python3 "$(dirname "$0")/train.py" --lr '{lr}' --width '{width}'
