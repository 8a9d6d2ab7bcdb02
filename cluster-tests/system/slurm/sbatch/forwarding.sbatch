#!/bin/bash
srun sh -c 'trap "echo saved; exit 0" USR1; touch ready; while :; do sleep 1 & wait; done' &
step=$!
until [ -e ready ]; do sleep 0.1; done
kill -USR1 "$step"
wait "$step"
