#!/usr/bin/env bash
# Unpack the etcd of Debian unstable into a directory, without installing it or changing the system's package sources.
# The tests look for it on the PATH under the name `etcd-current`:
#   bash tools/fetch_current_etcd.sh ~/.local/bin
set -euo pipefail
mkdir -p "$1"
target=$(realpath "$1")
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
mkdir -p "$state/lists/partial" "$state/sources.d"

mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$')
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror unstable main" >"$state/sources.list"
options=(
  --quiet=2
  -o "Dir::Etc::SourceList=$state/sources.list" -o "Dir::Etc::SourceParts=$state/sources.d"
  -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state" -o Dir::State::status=/dev/null
  -o Acquire::Languages=none -o "APT::Sandbox::User=$(id -un)"
)
cd "$state"
apt-get "${options[@]}" update
apt-get "${options[@]}" download etcd-server
dpkg-deb --extract etcd-server_*.deb package
install package/usr/bin/etcd "$target/etcd-current"
"$target/etcd-current" --version
