#!/usr/bin/env bash
# Verifies the units of deploy/systemd, with the programs under test in place of the installed ones.
. "$(dirname "$0")/../harness.sh"

need systemd-analyze systemd
need_programs
cp deploy/systemd/*.service "$work"
sed -i "s|/usr/bin/|$bin/|" "$work"/*.service
for unit in hodei-node hodei-jobs hodei-agent; do
  # It also reports on the machine's own units.
  expect "findings in $unit.service" "" "$(systemd-analyze verify --man=no "$work/$unit.service" 2>&1 | grep -F "$unit")"
done

# Without netlink, a node cannot list its machine's addresses.
expect_in "the node's address families" AF_NETLINK "$(grep '^RestrictAddressFamilies=' "$work/hodei-node.service")"
