package main

import (
	"context"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	"wharf.example/wharf/internal/testpg"
)

func runRiver(ctx context.Context, t *trial) error {
	server, err := testpg.Launch(t.directory, "--fsync=on", "--synchronous_commit=on", "--shared_buffers=1GB", "--max_wal_size=4GB")
	if err != nil {
		return err
	}
	defer server.Stop()
	syscall.Sync() // The files of initdb.
	pool, err := pgxpool.New(ctx, testpg.URL(t.directory)+"&pool_max_conns=50")
	if err != nil {
		return err
	}
	defer pool.Close()
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), nil)
	if err != nil {
		return err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return err
	}
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(context.Context, *river.Job[args]) error { return t.handle() }))
	client, err := river.NewClient(riverpgxv5.New(pool), &river.Config{
		FetchCooldown:     2 * time.Millisecond,
		FetchPollInterval: 20 * time.Millisecond,
		Queues:            map[string]river.QueueConfig{queue: {MaxWorkers: t.concurrency}},
		Workers:           workers,
	})
	if err != nil {
		return err
	}
	if t.phase == phaseSubmit {
		return t.submitEach(func(job args) error {
			_, err := client.Insert(ctx, job, nil)
			return err
		})
	}
	err = t.fill(func(jobs []args) error {
		params := make([]river.InsertManyParams, len(jobs))
		for i, job := range jobs {
			params[i].Args = job
		}
		_, err := client.InsertManyFast(ctx, params)
		return err
	})
	if err != nil {
		return err
	}
	if _, err := pool.Exec(ctx, "ANALYZE river_job"); err != nil {
		return err
	}

	// River reports a job once its completion is committed. Polling the table would compete with the worker.
	completed, unsubscribe := client.SubscribeConfig(&river.SubscribeConfig{
		ChanSize: len(t.jobs),
		Kinds:    []river.EventKind{river.EventKindJobCompleted},
	})
	defer unsubscribe()
	if err := client.Start(ctx); err != nil {
		return err
	}
	defer client.Stop(ctx)
	return t.work(ctx, func() (bool, error) { return len(completed) == len(t.jobs), nil })
}
