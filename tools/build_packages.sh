#!/usr/bin/env bash
# Build the wheel, the source archive, the jars and the npm package of the last commit, and run each one outside the
# checkout. If all of them work, they replace the contents of dist/. Needs the `dev` extra, a JDK, Maven and npm.
set -euo pipefail
cd "$(dirname "$0")/.."
checkout=$PWD
PATH=$checkout/.venv/bin:$PATH
unset PYTHONPATH CLASSPATH "${!PALM_@}"
scratch=$(mktemp -d)
finish() {
  for pid in $(jobs -p | sort -rn); do # the servers, and then their registry
    kill "$pid" && wait "$pid" || true
  done
  rm -rf "$scratch"
}
trap finish EXIT
export XDG_STATE_HOME=$scratch/state
source=$scratch/source dist=$scratch/dist
mkdir "$source" "$dist"
git archive HEAD | tar -x -C "$source"
cd "$scratch"

echo "Building the Python and JavaScript packages"
uv build --quiet --build-constraint "$source/requirements.lock" --out-dir "$dist" "$source"
cp "$source/LICENSE" "$source/javascript"
npm pack --silent --pack-destination "$dist" "$source/javascript" >/dev/null
version=$(basename "$dist"/*.whl | cut -d - -f 2)
java_version=${version/.dev0/-SNAPSHOT}
npm_package=$dist/palm-client-${version/.dev/-dev.}.tgz
[ -e "$npm_package" ] || { echo "javascript/package.json does not have the version $version" >&2; exit 1; }

# These get the newest dependencies, as users do.
uv venv --quiet wheel
uv pip install --quiet --python wheel "$dist"/*.whl
uv venv --quiet archive
uv pip install --quiet --python archive "$dist"/*.tar.gz
PATH=$scratch/wheel/bin:$PATH

echo "Running a simulated test without any extras"
uv pip install --quiet --python archive pytest
mkdir suite
cat >suite/test_words.py <<'PYTHON'
import palm

class Words(palm.RegisteredServer):
    def upper(self, line):
        return line.upper()

def test_upper(sim):
    sim.serve(Words)
    assert sim.client().call("words.upper", b"a") == b"A"
PYTHON
(cd suite && ../archive/bin/pytest --quiet)

echo "Building the jars, and running a JUnit test in a project that depends on them"
mkdir -p project/src/test
cp -R "$source/java/junit/src/test/java" project/src/test
coordinates='<modelVersion>4.0.0</modelVersion><groupId>check</groupId><version>1</version>'
cat >project/pom.xml <<XML
<project>
  $coordinates<artifactId>project</artifactId>
  <properties><maven.compiler.source>17</maven.compiler.source><maven.compiler.target>17</maven.compiler.target></properties>
  <dependencies>
    <dependency><groupId>io.palm</groupId><artifactId>palm-junit</artifactId><version>$java_version</version></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-engine</artifactId><version>5.9.2</version></dependency>
  </dependencies>
  <build><plugins><plugin><artifactId>maven-surefire-plugin</artifactId><version>3.2.5</version></plugin></plugins></build>
</project>
XML
# As modules of one build, the project uses the new jars without their being installed in the local repository.
cat >pom.xml <<XML
<project>
  $coordinates<artifactId>all</artifactId><packaging>pom</packaging>
  <modules><module>source/java</module><module>source/java/junit</module><module>project</module></modules>
</project>
XML
mvn --batch-mode package >maven.log 2>&1 || { tail -n 40 maven.log >&2; exit 1; }
grep -q 'Tests run: [1-9]' project/target/surefire-reports/*.txt
cp "$source"/java/target/palm-*.jar "$source"/java/junit/target/palm-*.jar "$dist"
cp "$source/java/pom.xml" "$dist/palm-java-$java_version.pom"
cp "$source/java/junit/pom.xml" "$dist/palm-junit-$java_version.pom"

echo "Calling a server from each package"
cat >words.py <<'PYTHON'
import palm

class Words(palm.RegisteredServer):
    def count(self, line):
        return b"%d" % len(line.split())
PYTHON
jar=$dist/palm-java-$java_version-standalone.jar
javac -cp "$jar" -d classes "$source/tests/languages/Typed.java" # it needs the Jackson in the jar
echo '{"type": "module"}' >package.json
npm install --silent --no-audit --no-fund "$npm_package"
sed 's|"../server.js"|"palm-client/server"|' "$source/javascript/examples/words.js" >words.js
node --input-type=module --eval 'import { PalmClient } from "palm-client"'
rm -rf "$source"

mkfifo registry.out
palm registry --port 0 >registry.out &
exec 3<registry.out
read -r _ _ _ _ _ PALM_ETCD _ <&3 # palm registry is ready on HOST:PORT
export PALM_ETCD

check() { # NAME ENVIRONMENT SERVER FUNCTION PAYLOAD: run the server with that environment's PALM, and expect 2
  "$2/bin/palm" run "$3" --name "$1" >"$1.log" 2>&1 &
  [ "$("$2/bin/palm" call --wait 60 "$1.$4" "$5")" = 2 ] || { cat "$1.log" >&2; exit 1; }
}
check wheel wheel words.py count 'two boats'
check archive archive words.py count 'two boats'
check java wheel "exec: java -cp $jar:classes Typed shop" add '{"a": 1, "b": 1}'
check node wheel words.js count 'two boats'

rm -rf "$checkout/dist"
mkdir "$checkout/dist"
cp "$dist"/palm* "$checkout/dist"
echo "These packages work, and are in dist/:"
ls -1 "$checkout/dist"
