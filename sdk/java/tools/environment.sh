# Sourced by the Java SDK's scripts. Defines `maven`.
if ! { command -v mvn && command -v javac; } >/dev/null; then
  echo "the Java SDK needs JDK 17 and Maven; on Debian, run: apt-get install default-jdk-headless maven" >&2
  exit 1
fi
# A build is too short to gain from the optimizing compiler.
export MAVEN_OPTS=${MAVEN_OPTS:--XX:TieredStopAtLevel=1 -XX:+UseSerialGC}

# A registry may be busy for a moment. Maven 3.8 and 3.9 have different options for that.
maven() {
  mvn --batch-mode --quiet -Dmaven.wagon.http.serviceUnavailableRetryStrategy.class=standard \
    -Dmaven.wagon.http.retryHandler.count=10 -Daether.connector.http.retryHandler.count=10 "$@"
}
