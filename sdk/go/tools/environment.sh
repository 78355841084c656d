# Sourced by the scripts that build Go code. Puts a Go that is new enough for the SDK on PATH.
find_go() {
  local module version toolchain
  module=$(dirname "${BASH_SOURCE[0]}")/..
  ! go list -C "$module" -m >/dev/null 2>&1 || return 0
  version=$(sed -n 's/^go \([0-9]*\.[0-9]*\).*/\1/p' "$module/go.mod")
  toolchain=${XDG_CACHE_HOME:-$HOME/.cache}/wharf-go-$version
  if [ ! -x "$toolchain/bin/go" ]; then
    command -v micromamba >/dev/null || { echo "the Go SDK needs Go $version or later" >&2; exit 1; }
    micromamba create -qy -p "$toolchain" -c conda-forge "go-nocgo=$version" >&2
  fi
  export PATH=$toolchain/bin:$PATH CC=gcc CGO_ENABLED=1 # The race detector needs cgo.
}
find_go
