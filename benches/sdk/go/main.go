// Compares the Go SDK with River and asynq. README.md describes the method.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	queue      = "default"
	chunk      = 5000
	runTimeout = 5 * time.Minute
)

type args struct {
	N int `json:"n"`
}

func (args) Kind() string { return "noop" }

// A trial is one run of one system.
type trial struct {
	System      string  `json:"system"`
	Concurrency int     `json:"concurrency"`
	Submit      float64 `json:"submit"`
	Work        float64 `json:"work"`

	directory string
	jobs      []args
	count     atomic.Int64
	first     chan time.Time
	last      chan struct{}
}

// submit times the producer.
func (t *trial) submit(send func([]args) error) error {
	start := time.Now()
	for jobs := range slices.Chunk(t.jobs, chunk) {
		if err := send(jobs); err != nil {
			return err
		}
	}
	t.Submit = float64(len(t.jobs)) / time.Since(start).Seconds()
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
			t.Work = float64(len(t.jobs)) / time.Since(<-t.first).Seconds()
			return err
		}
		time.Sleep(5 * time.Millisecond)
	}
	return context.Cause(ctx)
}

type system struct {
	name        string
	concurrency int
	divisor     int // Of the number of jobs, for a slow system.
	run         func(context.Context, *trial) error
}

var systems = []system{
	{"Wharf", 100, 1, runWharf},
	{"River", 2000, 1, runRiver},
	{"asynq", 100, 10, func(ctx context.Context, t *trial) error { return runAsynq(ctx, t, 1) }},
	{"asynq, 25 workers", 100, 1, func(ctx context.Context, t *trial) error { return runAsynq(ctx, t, 25) }},
}

func (s system) measure(ctx context.Context, jobs int) (*trial, error) {
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	directory, err := os.MkdirTemp("", "wharf-bench-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(directory)
	t := &trial{System: s.name, Concurrency: s.concurrency, directory: directory, first: make(chan time.Time, 1), last: make(chan struct{})}
	for n := range max(jobs/s.divisor, 1) {
		t.jobs = append(t.jobs, args{n})
	}
	runtime.GC()
	return t, s.run(ctx, t)
}

func printTable(trials []*trial) {
	fmt.Println("| System | Jobs per second | Wharf's ratio | Submits per second | Wharf's ratio |\n|---|---|---|---|---|")
	for i, system := range systems {
		var work, workRatio, submit, submitRatio []float64
		for round := range slices.Chunk(trials, len(systems)) {
			work, workRatio = append(work, round[i].Work), append(workRatio, round[0].Work/round[i].Work)
			submit, submitRatio = append(submit, round[i].Submit), append(submitRatio, round[0].Submit/round[i].Submit)
		}
		fmt.Printf("| %s | %s | %s | %s | %s |\n", system.name, spread(work, 0), spread(workRatio, 1), spread(submit, 0), spread(submitRatio, 1))
	}
}

// spread formats the median and the range.
func spread(values []float64, decimals int) string {
	slices.Sort(values)
	n := len(values)
	median := (values[(n-1)/2] + values[n/2]) / 2
	return fmt.Sprintf("%.*f (%.*f to %.*f)", decimals, median, decimals, values[0], decimals, values[n-1])
}

func main() {
	jobs := flag.Int("jobs", 50_000, "jobs per run")
	runs := flag.Int("runs", 3, "runs per system")
	output := flag.String("json", "", "also write every run to this `file`")
	flag.Parse()
	if *jobs < 1 || *runs < 1 {
		log.Fatal("--jobs and --runs must be positive")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var trials []*trial
	for _, system := range slices.Repeat(systems, *runs) {
		t, err := system.measure(ctx, *jobs)
		if err != nil {
			log.Fatalf("%s: %v", system.name, err)
		}
		log.Printf("%s: %.0f jobs per second", t.System, t.Work)
		trials = append(trials, t)
	}
	printTable(trials)
	if *output != "" {
		data, err := json.Marshal(map[string]any{"jobs": *jobs, "runs": trials})
		if err == nil {
			err = os.WriteFile(*output, data, 0o644)
		}
		if err != nil {
			log.Fatal(err)
		}
	}
}
