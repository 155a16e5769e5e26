#!/usr/bin/env bash
# Download the jars of a Kafka broker with Maven, into the folder where the tests look for them.
set -euo pipefail
target=${PALM_KAFKA_JARS:-$HOME/.cache/palm/kafka}
# Maven runs for a few seconds, so the optimising compiler would only cost CPU time.
MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC" mvn --quiet --batch-mode \
  --file "$(dirname "$0")/../tests/support/kafka-pom.xml" dependency:copy-dependencies -DoutputDirectory="$target"
