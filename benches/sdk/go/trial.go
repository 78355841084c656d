package main

import (
	"context"
	"os"
	"runtime"
	"slices"
	"sync/atomic"
	"time"
)

const (
	queue       = "default"
	chunk       = 5000
	runTimeout  = 5 * time.Minute
	phaseWork   = "work"
	phaseSubmit = "submit"
)

type args struct {
	N int `json:"n"`
}

func (args) Kind() string { return "noop" }

// A trial is one run of a benchmark.
type trial struct {
	phase       string
	concurrency int
	directory   string
	jobs        []args
	count       atomic.Int64
	first       chan time.Time
	last        chan struct{}
	elapsed     time.Duration
}

func measure(ctx context.Context, b benchmark, jobs int) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	directory, err := os.MkdirTemp("", "wharf-bench-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(directory)
	t := &trial{phase: b.phase, concurrency: b.concurrency, directory: directory, first: make(chan time.Time, 1), last: make(chan struct{})}
	for n := range jobs {
		t.jobs = append(t.jobs, args{n})
	}
	runtime.GC()
	err = b.run(ctx, t)
	return t.elapsed, err
}

// submitEach times one submit after another.
func (t *trial) submitEach(send func(args) error) error {
	if err := send(args{}); err != nil { // This one also connects.
		return err
	}
	start := time.Now()
	for _, job := range t.jobs {
		if err := send(job); err != nil {
			return err
		}
	}
	t.elapsed = time.Since(start)
	return nil
}

// fill submits the worker's jobs in chunks.
func (t *trial) fill(send func([]args) error) error {
	for jobs := range slices.Chunk(t.jobs, chunk) {
		if err := send(jobs); err != nil {
			return err
		}
	}
	return nil
}

// handle is the body of every job.
func (t *trial) handle() error {
	n := t.count.Add(1)
	if n == 1 {
		t.first <- time.Now()
	}
	if n == int64(len(t.jobs)) {
		close(t.last)
	}
	return nil
}

// work times a running worker, from its first job until the server has no unfinished one.
func (t *trial) work(ctx context.Context, finished func() (bool, error)) error {
	select {
	case <-t.last:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	for ctx.Err() == nil {
		if done, err := finished(); done || err != nil {
			t.elapsed = time.Since(<-t.first)
			return err
		}
		time.Sleep(5 * time.Millisecond)
	}
	return context.Cause(ctx)
}
