#!/bin/sh
# Cancels the jobs with these ids.
exec hodei-node job cancel --reason "Snakemake was stopped" "$@"
