#!/usr/bin/env bash
# Lints the GitHub workflows, and tests scripts/release/publish.sh with a stand-in for `gh`.
# Without `actionlint` in PATH, micromamba installs it from conda-forge into target/actionlint.
. "$(dirname "$0")/../harness.sh"

need_conda actionlint "$target/actionlint" actionlint
actionlint .github/workflows/*.yml
rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
expect_in "the image that builds a release" "rust:$rust-" "$(grep 'image:' .github/workflows/release.yml)"
say "the workflows are valid"

# The stand-in keeps the files of a release in the directory $RELEASES/TAG.
mkdir "$work"/{bin,releases}
cat > "$work/bin/gh" << 'END'
#!/usr/bin/env bash
set -e
[[ $2 != create ]] || mkdir "$RELEASES/$3"
cd "$RELEASES/$3"
for argument; do [[ $argument != /* ]] || cp "$argument" .; done
END
chmod +x "$work/bin/gh"
export PATH=$work/bin:$PATH RELEASES=$work/releases
version=$(workspace_version)

# fake_build ARCHITECTURE VERSION WHEEL_CONTENT
fake_build() {
  mkdir -p "$work/$1"
  say "$1" > "$work/$1/hodei-$2-$1.tar.gz"
  say "$3" > "$work/$1/hodei-$2-any.whl"
  (cd "$work/$1" && sha256sum "hodei-$2"-* > SHA256SUMS)
}

publish() { scripts/release/publish.sh "$1" "$work"/{x86_64,aarch64}; }

# expect_rejected WHAT TAG ERROR
expect_rejected() {
  local error
  error=$(publish "$2" 2>&1) && die "$1 was published"
  expect_in "the error for $1" "$3" "$error"
  expect "the releases after $1" "" "$(ls "$RELEASES")"
}

expect_published() {
  local files=("hodei-$version"-{aarch64.tar.gz,any.whl,x86_64.tar.gz})
  publish "v$version"
  expect "the files of $1" "SHA256SUMS ${files[*]}" "$(LC_ALL=C ls "$RELEASES/v$version" | paste -sd ' ')"
  expect "the checksums of $1" "$(printf '%s: OK\n' "${files[@]}")" "$(cd "$RELEASES/v$version" && LC_ALL=C sha256sum --check SHA256SUMS)"
}

fake_build x86_64 "$version" wheel
expect_rejected "another tag" v0.0.1 "expected v$version"
expect_rejected "a missing build" "v$version" "aarch64 has no SHA256SUMS"
fake_build aarch64 0.0.1 wheel
expect_rejected "an old build" "v$version" "of version $version"
fake_build aarch64 "$version" "another wheel"
expect_rejected "a wheel that differs" "v$version" "hodei-$version-any.whl"

fake_build aarch64 "$version" wheel
expect_published "a new release"
rm "$RELEASES/v$version"/*
expect_published "an existing release"
