#!/usr/bin/env bash
# Builds two wheels: hodei, the Python package, and hodei_bin, which has hodei-node and hodei-agent as its scripts.
# Neither depends on the other, so pip never looks for their names in an index.
#
# usage: scripts/release/build-wheels.sh [--quick] PROGRAMS DIRECTORY     PROGRAMS: the directory with both; DIRECTORY: where the wheels go
#
# --quick: do not compress the programs, for tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

compression=ZIP_DEFLATED
if [[ ${1:-} == --quick ]]; then compression=ZIP_STORED && shift; fi
(($# == 2)) || die "usage: scripts/release/build-wheels.sh [--quick] PROGRAMS DIRECTORY"
version=$(workspace_version) into=$(realpath -m "$2") tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/build-wheels")
programs=("$1"/hodei-{node,agent})
need readelf binutils
need_venv "$tools" scripts/release/requirements.txt
grep -qxF "__version__ = \"$version\"" node/python/hodei/__init__.py || die "node/python/hodei/__init__.py lacks the version $version"

# The tag manylinux_X_Y promises that a system needs only glibc X.Y and the compiler's runtime. pip checks that version.
others=$(readelf --dynamic "${programs[@]}" | grep NEEDED | grep -vE '\[(lib(c|m|dl|rt|pthread|gcc_s)\.so|ld-linux)' || true)
[[ -z $others ]] || die "a manylinux wheel cannot depend on these libraries: $others"
glibc=$(required_glibc "${programs[@]}") || die "${programs[0]} is not linked with glibc"
tag=py3-none-manylinux_${glibc/./_}_$(uname -m)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
SOURCE_DATE_EPOCH=$(commit_time)
export SOURCE_DATE_EPOCH
umask 022

(cd node/python && "$tools/bin/hatchling" build --target wheel --directory "$into")

info=$work/hodei_bin-$version.dist-info
install -D -m 755 -t "$work/hodei_bin-$version.data/scripts" "${programs[@]}"
install_licences "$info/licenses" hodei-node hodei-agent
cat > "$info/METADATA" << END
Metadata-Version: 2.4
Name: hodei_bin
Version: $version
Summary: The programs hodei-node and hodei-agent
License-Expression: Apache-2.0
License-File: LICENSE
License-File: THIRD-PARTY-NOTICES
Classifier: Private :: Do Not Upload
END
cat > "$info/WHEEL" << END
Wheel-Version: 1.0
Generator: build-wheels.sh
Root-Is-Purelib: false
Tag: $tag
END
# WheelFile keeps the modes and adds RECORD. Unlike `wheel pack`, it lets us choose the compression.
"$tools/bin/python" - "$into/hodei_bin-$version-$tag.whl" "$work" << END
import sys, zipfile
from wheel.wheelfile import WheelFile

with WheelFile(sys.argv[1], "w", zipfile.$compression) as wheel:
    wheel.write_files(sys.argv[2])
END
