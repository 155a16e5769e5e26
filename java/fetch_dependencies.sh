#!/usr/bin/env bash
# Print the folder with the jars that the library depends on, for tests and benchmarks that call javac themselves.
# Maven downloads them once for each version of pom.xml. An argument names another pom.xml.
set -euo pipefail
pom=${1:-$(dirname "$0")/pom.xml}
folder=${XDG_CACHE_HOME:-$HOME/.cache}/palm/java-$(cksum <"$pom" | cut -d ' ' -f 1)
if [ ! -d "$folder" ]; then
  MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC" mvn --quiet --batch-mode --file "$pom" \
    dependency:copy-dependencies -DoutputDirectory="$folder.$$" >&2
  mv "$folder.$$" "$folder"
fi
echo "$folder"
