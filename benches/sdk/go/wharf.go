package main

import (
	"context"
	"sync"

	"wharf.example/wharf"
	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/wharfv1"
)

func runWharf(ctx context.Context, t *trial) error {
	node, err := testnode.Launch(t.directory)
	if err != nil {
		return err
	}
	defer node.Stop()
	client, err := wharf.NewClient(wharf.Config{Addr: node.Addr, IgnoreEnvironment: true})
	if err != nil {
		return err
	}
	defer client.Close()
	queues := wharfv1.NewQueueServiceClient(client.Conn())
	if _, err := queues.CreateQueue(ctx, &wharfv1.CreateQueueRequest{Name: queue}); err != nil {
		return err
	}
	if t.phase == phaseSubmit {
		return t.submitEach(func(job args) error {
			_, err := client.Submit(ctx, queue, job)
			return err
		})
	}
	err = t.fill(func(jobs []args) error {
		submissions := make([]wharf.Submission, len(jobs))
		for i, job := range jobs {
			submissions[i] = wharf.NewSubmission(queue, job)
		}
		_, err := client.SubmitMany(ctx, submissions)
		return err
	})
	if err != nil {
		return err
	}

	worker := wharf.NewWorker(client, wharf.WorkerConfig{Concurrency: t.concurrency})
	wharf.Handle(worker, queue, func(context.Context, *wharf.Job[args]) error { return t.handle() })
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	running.Go(func() { cancel(worker.Run(ctx)) })
	return t.work(ctx, func() (bool, error) {
		response, err := queues.GetQueue(ctx, &wharfv1.GetQueueRequest{Name: queue})
		stats := response.GetQueue().GetStats()
		return stats.GetReady()+stats.GetLeased()+stats.GetScheduled() == 0, err
	})
}
