#!/bin/bash
variables
false
echo "no set -e, in $PWD, with umask $(umask)"
echo "to stderr" >&2
read -r line || echo "no input"
printf 'no newline'
