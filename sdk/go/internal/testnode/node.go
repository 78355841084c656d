package testnode

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// A Node is a cluster of one node.
type Node struct {
	*Process
	Addr string
}

// Launch starts a new node on free loopback ports, with further flags for `wharf serve`.
// It waits until the node leads and, with --admin-token-file, requires authentication.
func Launch(directory string, flags ...string) (*Node, error) {
	binary, err := exec.LookPath(cmp.Or(os.Getenv("WHARF_BIN"), "wharf"))
	if err != nil {
		return nil, fmt.Errorf("cannot find the server binary; set WHARF_BIN or add wharf to PATH: %w", err)
	}
	command := exec.Command(binary, append([]string{
		"serve", "--config", os.DevNull, "--data-dir", directory, "--log-format=json", "--log-level=info",
		"--listen-client=127.0.0.1:0", "--listen-peer=127.0.0.1:0", "--listen-admin=127.0.0.1:0",
	}, flags...)...)
	command.Env = append(Environ(), "WHARF_STANDALONE=true")
	ready := "leading"
	if slices.ContainsFunc(flags, func(flag string) bool { return strings.HasPrefix(flag, "--admin-token-file") }) {
		ready = "authentication is enabled"
	}
	var node Node
	node.Process, err = Spawn(command, os.Kill, func(line string) bool {
		var event struct{ Message, Client string }
		if json.Unmarshal([]byte(line), &event) == nil && event.Message == "starting" {
			node.Addr = event.Client
		}
		return event.Message == ready || strings.HasPrefix(event.Message, ready+",")
	})
	if err != nil {
		return nil, err
	}
	return &node, nil
}

// Start launches a node that stops when the test ends. A failed test shows its log.
func Start(t testing.TB, flags ...string) *Node {
	t.Helper()
	node, err := Launch(t.TempDir(), flags...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if log := node.Stop(); t.Failed() {
			t.Logf("log of the node:\n%s", log)
		}
	})
	return node
}

// Run runs a wharf command on the node and returns its standard output. It fails the test if the command fails.
func (n *Node) Run(t testing.TB, args ...string) string {
	t.Helper()
	var problem strings.Builder
	command := exec.Command(n.command.Path, args...)
	command.Env, command.Stderr = append(Environ(), "WHARF_ADDR="+n.Addr), &problem
	output, err := command.Output()
	if err != nil {
		t.Fatalf("wharf %s: %v\n%s", strings.Join(args, " "), err, &problem)
	}
	return strings.TrimSpace(string(output))
}
