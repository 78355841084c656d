//go:build unix

// Package testpg runs PostgreSQL for the outbox tests and the benchmark.
package testpg

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"wharf.example/wharf/internal/testnode"
)

const nobody = 65534 // PostgreSQL refuses to run as root.

// Launch starts the server from POSTGRES_BIN or PATH. The empty directory holds its data and its socket.
func Launch(directory string, flags ...string) (*testnode.Process, error) {
	var user *syscall.Credential
	if os.Geteuid() == 0 {
		user = &syscall.Credential{Uid: nobody, Gid: nobody}
		if err := os.Chown(directory, nobody, nobody); err != nil {
			return nil, err
		}
	}
	program := func(name string, args ...string) *exec.Cmd {
		command := exec.Command(filepath.Join(os.Getenv("POSTGRES_BIN"), name), args...)
		command.Dir, command.SysProcAttr = directory, &syscall.SysProcAttr{Credential: user}
		return command
	}
	initdb := program("initdb", "-D.", "--username=postgres", "--auth=trust", "--no-sync", "--no-locale", "--encoding=UTF8")
	if output, err := initdb.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("initdb from POSTGRES_BIN or PATH: %w\n%s", err, output)
	}
	server := program("postgres", append([]string{"-D.", "-k", directory, "--listen_addresses="}, flags...)...)
	return testnode.Spawn(server, syscall.SIGQUIT, func(line string) bool {
		return strings.Contains(line, "ready to accept connections")
	})
}

// URL returns the connection string of the server in the directory.
func URL(directory string) string {
	return "postgresql://postgres@/postgres?host=" + directory
}
