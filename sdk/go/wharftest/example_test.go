package wharftest_test

import (
	"context"
	"testing"
	"time"

	"wharf.example/wharf"
	"wharf.example/wharf/wharftest"
)

type Order struct{ Cents int }

func newWorker(client *wharf.Client) *wharf.Worker {
	worker := wharf.NewWorker(client, wharf.WorkerConfig{})
	wharf.Handle(worker, "orders", func(ctx context.Context, job *wharf.Job[Order]) error {
		_, err := wharf.WaitSignal[string](ctx, "approved", wharf.Timeout(48*time.Hour))
		return err
	})
	return worker
}

func TestApproval(t *testing.T) {
	job := wharftest.Job{Queue: "orders", Args: Order{Cents: 500}, Waits: map[string]any{"approved": "ann"}}
	if outcome := wharftest.Run(t, newWorker(nil), job); !outcome.Completed {
		t.Fatalf("%+v", outcome)
	}
}

func TestApprovalOnANode(t *testing.T) {
	node := wharftest.StartNode(t)
	node.Run(t, "queue", "create", "orders")
	wharftest.StartWorker(t, newWorker(node.Client))
	handle, err := node.Client.Submit(t.Context(), "orders", Order{Cents: 500})

	if err == nil {
		err = handle.Signal(t.Context(), "approved", "ann")
	}
	if err == nil {
		err = handle.Result(t.Context(), nil)
	}
	if err != nil {
		t.Fatal(err)
	}
}
