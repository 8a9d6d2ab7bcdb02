#!/usr/bin/env bash
# Attaches the files of scripts/release.sh to the GitHub release of a pushed tag, with one SHA256SUMS for all architectures.
# Creates the release if it does not exist, and never replaces a published file. Needs `gh` with write access to the repository.
#
# usage: scripts/release/publish.sh TAG DIRECTORY…     one DIRECTORY for each architecture
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

(($# >= 2)) || die "usage: scripts/release/publish.sh TAG DIRECTORY…"
tag=$1
scripts/release/check-tag.sh "$tag"
version=$(workspace_version)
need gh gh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for directory in "${@:2}"; do
  grep -qsF "  hodei-$version-" "$directory/SHA256SUMS" || die "$directory has no SHA256SUMS of version $version"
  while read -r _ file; do cp "$directory/$file" "$work"; done < "$directory/SHA256SUMS"
  cat "$directory/SHA256SUMS" >> "$work/SHA256SUMS"
done

# Each architecture builds the wheel of the Python package. If the copies differ, both lines stay, and one fails the check.
LC_ALL=C sort --key 2 "$work/SHA256SUMS" | uniq > "$work/merged"
mv "$work/merged" "$work/SHA256SUMS"
(cd "$work" && sha256sum --check --strict --quiet SHA256SUMS) || die "a file is damaged, or differs between the directories"

if gh release view "$tag" > /dev/null 2>&1; then
  gh release upload "$tag" "$work"/*
else
  notes="In the source, docs/start/install.md explains these files, and CHANGELOG.md lists the changes."
  gh release create "$tag" --verify-tag --title "Hodei $version" --notes "$notes" "$work"/*
fi
