// Package wharftest tests applications of Wharf. [Run] calls a handler without a server, and [StartNode] starts a real one.
package wharftest

import (
	"context"
	"testing"

	"wharf.example/wharf"
	"wharf.example/wharf/internal/testnode"
)

// A Node is a cluster of one node, with its data in a temporary directory.
type Node struct {
	// Addr is the client address, as [wharf.Config] and WHARF_ADDR take it.
	Addr string
	// Client is connected to the node. It ignores the WHARF_ variables, which may belong to a real cluster.
	Client *wharf.Client

	process *testnode.Node
}

// StartNode starts a node on free loopback ports, and stops it when the test ends. The binary is WHARF_BIN, or else
// wharf on PATH. The flags are passed to `wharf serve`. A failed test shows the node's log.
func StartNode(t testing.TB, flags ...string) *Node {
	t.Helper()
	process := testnode.Start(t, flags...)
	client, err := wharf.NewClient(wharf.Config{Addr: process.Addr, IgnoreEnvironment: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return &Node{Addr: process.Addr, Client: client, process: process}
}

// Run runs a wharf command, such as "queue", "create", "mail", and returns its output. An error fails the test.
func (n *Node) Run(t testing.TB, args ...string) string {
	t.Helper()
	return n.process.Run(t, args...)
}

// StartWorker runs the worker until the test ends, and then drains it. An error of the worker fails the test.
func StartWorker(t testing.TB, worker *wharf.Worker) {
	ctx, stop := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := worker.Run(ctx); err != nil {
			t.Errorf("the worker failed: %v", err)
		}
	}()
	t.Cleanup(func() { stop(); <-stopped })
}
