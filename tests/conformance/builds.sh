# Sourced by `check`. Defines `build`, for the clients that have to be compiled.
#
# The SDKs' own checks delete and rebuild their output, and may run at the same time as this suite. So each client is
# built in a copy of its sources, in a directory that is named after their hash and never changes afterwards.

# build CLIENT: builds it unless its sources are unchanged, and links target/conformance/CLIENT to the result.
build() (
  cd "$root"
  case $1 in
  typescript) sources=(proto sdk/typescript tests/conformance/*/typescript_*.mjs) version=$(node --version) ;;
  go) sources=(sdk/go examples/go) version=$(go version) ;;
  java) sources=(proto sdk/java) version=$(java --version) ;;
  esac
  builds=$root/target/conformance
  mkdir -p "$builds"
  exec 9>"$builds/$1.lock"
  flock 9
  tar -cf "$builds/$1.tar" --sort=name --mtime=@0 --exclude={target,node_modules,dist,typescript/src/generated} \
    "${sources[@]}" tests/conformance/builds.sh
  copy=$builds/$1-$(cat "$builds/$1.tar" - <<<"$version $root" | sha256sum | cut -c -16)
  if [ ! -e "$copy/complete" ]; then
    echo "building $copy" >&2
    rm -rf "$copy"
    mkdir "$copy"
    cd "$copy"
    tar -xmf "$builds/$1.tar"
    "compile_$1"
    touch "$copy/complete"
  fi
  touch "$copy"
  ln -sfn "$copy" "$builds/$1"
  # No run lasts for a day.
  find "$builds" -maxdepth 1 -name "$1-*" -mtime +0 -exec rm -rf {} +
)

compile_typescript() {
  cd sdk/typescript
  npm ci --silent --no-audit --no-fund
  npm run --silent build
  npm prune --silent --omit=dev --no-audit --no-fund
}

compile_go() {
  source sdk/go/tools/environment.sh
  go build -C sdk/go -race -buildvcs=false -o "$PWD/" ./internal/conformance/...
  # examples/go/build needs Debian's packages. This uses the Go SDK's toolchain, dependencies and stubs instead.
  install -Dm644 -t example examples/go/*.go sdk/go/go.{mod,sum}
  install -Dm644 -t example/wharf/v1 sdk/go/wharfv1/*.pb.go
  go mod edit -C example -module example.com/worker
  go build -C example -race -buildvcs=false -o ../worker
}

# Most of a JVM's time in a scenario would go into loading classes. An ahead-of-time cache avoids that, but needs jars.
compile_java() {
  source sdk/java/tools/environment.sh
  build_java --projects core --also-make
  local target=$PWD/sdk/java/core/target
  jar --create --file adapter.jar -C "$target/classes" . -C "$target/test-classes" example/wharf/conformance
  echo "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp \"$PWD/adapter.jar:$(<"$target/classpath")\"" >options
  # With a short timeout, the adapter first makes some calls to a server of its own.
  java @options -XX:AOTCacheOutput=classes.aot example.wharf.conformance.Adapter >training.log 2>&1 \
    <<<'{"addr": "127.0.0.1:9", "follow_leader": false, "timeout": 1}' || { cat training.log >&2 && false; }
  echo "\"-XX:AOTCache=$PWD/classes.aot\"" >>options
}
