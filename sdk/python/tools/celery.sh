# Sourced by `check` and `.ci/released`. Provides what the tests of the Celery transport need.

# find_redis DIR: puts redis-server on PATH, after unpacking Debian's in DIR if none is installed.
find_redis() {
  if ! command -v redis-server >/dev/null; then
    unpack_debian "$1" redis-server redis-tools
    PATH=$1/usr/bin:$PATH
  fi
}

# celery_versions [PYTEST ARGS]: runs all tests of the transport on each supported series of Celery. It skips the series of the
# environment `newest`, where `check --full` has run them. They need `find_redis`.
celery_versions() {
  local newest series bin
  newest=$("$root/target/python-sdk/newest/bin/python" -c 'import celery; print(celery.__version__)')
  for series in 5.5 5.6 5.7; do
    [[ $newest != "$series".* ]] || continue
    environment "celery-$series" python3 --group "$sdk/pyproject.toml:test" "celery[redis]==$series.*" gevent
    # Status 5 means that the arguments select only other tests.
    "$bin/pytest" --quiet --numprocesses 5 --dist worksteal -m '' "$sdk/tests/celery_broker" "$@" || [[ $? = 5 && $# != 0 ]]
  done
}

# celery_suites DIR [PYTEST ARGS]: downloads Celery's source distribution to DIR, and runs its integration suites.
celery_suites() {
  local version
  environment celery python3 --group "$sdk/pyproject.toml:celery-suites"
  find_redis "$1"
  version=$("$bin/python" -c 'import celery; print(celery.__version__)')
  "$bin/pip" download --quiet --disable-pip-version-check --no-deps --no-binary celery --dest "$1" "celery==$version"
  tar -xzf "$1/celery-$version.tar.gz" -C "$1"
  "$bin/python" "$sdk/tests/celery_broker/upstream.py" "$1/celery-$version" "${@:2}"
}
