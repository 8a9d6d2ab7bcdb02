#!/usr/bin/env bash
# Builds the Debian packages hodei-node and hodei-agent, and has lintian check them.
#
# usage: scripts/build-deb.sh [--version V] [--quick] [DIRECTORY]     DIRECTORY: where they go (default: target/debian)
#
# --quick: neither compress nor check them, for tests.
# HODEI_BIN_DIR: pack the binaries in this directory instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

version=$(workspace_version)
into=${CARGO_TARGET_DIR:-$PWD/target}/debian
quick=no
while (($# > 0)); do
  case $1 in
    --version) version=${2:?--version needs a value}; shift 2 ;;
    --quick) quick=yes; shift ;;
    -*) die "unknown argument $1; usage: scripts/build-deb.sh [--version V] [--quick] [DIRECTORY]" ;;
    *) into=$1; shift ;;
  esac
done
need dpkg-deb dpkg
need dpkg-shlibdeps dpkg-dev
[[ $quick == yes ]] || need lintian lintian
need strip binutils
build_programs dist

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
maintainer="${DEBFULLNAME:-Hodei maintainers} <${DEBEMAIL:-hodei@packages.invalid}>"
SOURCE_DATE_EPOCH=$(commit_time)
export SOURCE_DATE_EPOCH

# put MODE FILE…  DIRECTORY: into the package, whose root is $root.
put() {
  local mode=$1 directory=$root/${*: -1}
  install -d -m 755 "$directory"
  install -m "$mode" "${@:2:$#-2}" "$directory"
}

# pack NAME SUMMARY DESCRIPTION DEPENDS [SUGGESTS]: makes the package of what is in $root.
pack() {
  local name=$1 summary=$2 description=$3 depends=$4 script libraries
  local doc=usr/share/doc/$name
  put 755 "$bin/$name" usr/bin
  strip --strip-unneeded --remove-section=.comment --remove-section=.note "$root/usr/bin/$name"
  install_licences "$root/$doc" "$name"
  put 644 deploy/debian/copyright deploy/systemd/README.md "$doc"
  printf 'hodei (%s) stable; urgency=medium\n\n  * See CHANGELOG.md of the source.\n\n -- %s  %s\n' \
    "$version" "$maintainer" "$(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")" | gzip -9n > "$root/$doc/changelog.gz"
  install -d -m 755 "$root/usr/share/man/man1"
  gzip -9nc "deploy/debian/$name.1" > "$root/usr/share/man/man1/$name.1.gz"
  chmod 644 "$root/$doc/changelog.gz" "$root/usr/share/man/man1/$name.1.gz"
  install -d -m 755 "$root/DEBIAN"
  for script in postinst prerm postrm; do install -m 755 "deploy/debian/$name.$script" "$root/DEBIAN/$script"; done
  (cd "$root" && find etc -type f -printf '/%p\n' 2> /dev/null) > "$root/DEBIAN/conffiles" || true
  [[ -s $root/DEBIAN/conffiles ]] || rm "$root/DEBIAN/conffiles"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) > "$root/DEBIAN/md5sums"
  mkdir -p "$work/shlibs/debian"
  printf 'Source: hodei\n\nPackage: %s\nArchitecture: any\n' "$name" > "$work/shlibs/debian/control"
  libraries=$(cd "$work/shlibs" && dpkg-shlibdeps -O "$root/usr/bin/$name" 2> /dev/null | sed -n 's/^shlibs:Depends=//p')
  local needs=$libraries${libraries:+${depends:+, }}$depends
  cat > "$root/DEBIAN/control" << CONTROL
Package: $name
Source: hodei
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: $maintainer
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f 1)
${needs:+Depends: $needs
}${5:+Suggests: $5
}Section: admin
Priority: optional
Description: $summary
$description
CONTROL
  chmod 644 "$root"/DEBIAN/{control,md5sums}
  mkdir -p "$into"
  dpkg-deb --root-owner-group -Z"$([[ $quick == yes ]] && echo none || echo xz)" --build "$root" "$into/${name}_${version}_$(dpkg --print-architecture).deb"
}

root=$work/hodei-node
put 644 deploy/systemd/hodei-node.service usr/lib/systemd/system
put 644 deploy/debian/drop-ins/*.conf usr/share/hodei-node/drop-ins
put 755 deploy/alerts/{mail,webhook} usr/share/hodei-node/alerts
put 755 deploy/secret-sources/vault usr/share/hodei-node/secret-sources
put 644 deploy/forge/*.{yaml,py} usr/share/hodei-node/forge
put 755 deploy/forge/setup usr/share/hodei-node/forge
put 644 deploy/debian/node.toml etc/hodei
put 755 deploy/providers/{azure-vm,cloud-run,ec2,lambda,slurm,ssh} etc/hodei/providers
put 755 deploy/providers/conformance usr/share/hodei-node
pack hodei-node "job queue and scheduler that needs no other server" " One, three, five or seven nodes replicate a queue of jobs with Raft. Agents
 run the jobs on the machines of a fleet. Every node takes every request.
 .
 This package also has the command line." adduser "python3, python3-boto3, slurm-client"

root=$work/hodei-agent
put 644 deploy/systemd/hodei-agent.service deploy/systemd/hodei-jobs.service usr/lib/systemd/system
put 644 deploy/debian/agent.env usr/share/hodei-agent
pack hodei-agent "runs the jobs of a Hodei cluster on this machine" " The agent connects to any node, runs commands and scripts in control groups
 of their own, and keeps their output until a node has it." ""

[[ $quick == yes ]] || lintian --allow-root --fail-on error,warning --suppress-tags-from-file deploy/debian/lintian-suppressed "$into"/hodei-*_"$version"_*.deb
