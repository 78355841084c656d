package main

import (
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"

	"github.com/hibiken/asynq"
	"golang.org/x/sync/errgroup"

	"wharf.example/wharf/internal/testnode"
)

// runAsynq divides the concurrency among count instances of asynq.Server.
func runAsynq(ctx context.Context, t *trial, count int) error {
	socket := filepath.Join(t.directory, "redis.sock")
	command := exec.Command("redis-server", "--port", "0", "--unixsocket", socket, "--dir", t.directory,
		"--appendonly", "yes", "--appendfsync", "always", "--save", "", "--auto-aof-rewrite-percentage", "0")
	redis, err := testnode.Spawn(command, os.Kill, func(line string) bool {
		return strings.Contains(strings.ToLower(line), "ready to accept connections")
	})
	if err != nil {
		return err
	}
	defer redis.Stop()
	connection := asynq.RedisClientOpt{Network: "unix", Addr: socket, PoolSize: 2 * t.concurrency}
	client := asynq.NewClient(connection)
	defer client.Close()
	enqueue := func(job args) error {
		payload, err := json.Marshal(job)
		if err == nil {
			_, err = client.EnqueueContext(ctx, asynq.NewTask(job.Kind(), payload))
		}
		return err
	}
	if t.phase == phaseSubmit {
		return t.submitEach(enqueue)
	}
	// asynq has no bulk call, but Redis syncs concurrent calls together.
	err = t.fill(func(jobs []args) error {
		var calls errgroup.Group
		calls.SetLimit(t.concurrency)
		for _, job := range jobs {
			calls.Go(func() error { return enqueue(job) })
		}
		return calls.Wait()
	})
	if err != nil {
		return err
	}

	// A Server fetches one job at a time, and waits for a sync each time. Several servers share those syncs.
	var servers []*asynq.Server
	defer func() {
		var stopping sync.WaitGroup
		for _, server := range servers {
			stopping.Go(server.Shutdown)
		}
		stopping.Wait()
	}()
	for range count {
		server := asynq.NewServer(connection, asynq.Config{Concurrency: t.concurrency / count, LogLevel: asynq.WarnLevel})
		servers = append(servers, server)
		err := server.Start(asynq.HandlerFunc(func(_ context.Context, task *asynq.Task) error {
			if err := json.Unmarshal(task.Payload(), new(args)); err != nil {
				return err
			}
			return t.handle()
		}))
		if err != nil {
			return err
		}
	}
	inspector := asynq.NewInspector(connection)
	defer inspector.Close()
	return t.work(ctx, func() (bool, error) {
		info, err := inspector.GetQueueInfo(queue)
		return err == nil && info.Size == 0, err
	})
}
