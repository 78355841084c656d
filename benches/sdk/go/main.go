// Compares the Go SDK with River and asynq. README.md describes the method, and ../README.md the requests that it answers.
package main

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// A benchmark is one phase of one system.
type benchmark struct {
	phase       string
	system      string
	concurrency int
	run         func(context.Context, *trial) error
}

func asynqServers(count int) func(context.Context, *trial) error {
	return func(ctx context.Context, t *trial) error { return runAsynq(ctx, t, count) }
}

var benchmarks = []benchmark{
	{phaseWork, "Wharf", 100, runWharf},
	{phaseWork, "River", 2000, runRiver},
	{phaseWork, "asynq", 100, asynqServers(1)},
	{phaseWork, "asynq, 25 workers", 100, asynqServers(25)},
	{phaseSubmit, "Wharf", 1, runWharf},
	{phaseSubmit, "River", 1, runRiver},
	{phaseSubmit, "asynq", 1, asynqServers(1)},
}

// listBenchmarks writes its own JSON, because a map would lose the order of the systems.
func listBenchmarks() {
	systems := map[string][]string{}
	for _, b := range benchmarks {
		systems[b.phase] = append(systems[b.phase], fmt.Sprintf("%q: %d", b.system, b.concurrency))
	}
	work, submit := strings.Join(systems[phaseWork], ", "), strings.Join(systems[phaseSubmit], ", ")
	fmt.Printf("{%q: {%s}, %q: {%s}}\n", phaseWork, work, phaseSubmit, submit)
}

func answer(ctx context.Context, request string) error {
	phase, rest, _ := strings.Cut(request, " ")
	count, system, _ := strings.Cut(rest, " ")
	jobs, err := strconv.Atoi(count)
	i := slices.IndexFunc(benchmarks, func(b benchmark) bool { return b.phase == phase && b.system == system })
	if err != nil || jobs < 1 || i < 0 {
		return errors.New("expected PHASE COUNT SYSTEM")
	}
	elapsed, err := measure(ctx, benchmarks[i], jobs)
	if err == nil {
		fmt.Printf("{\"seconds\": %g}\n", elapsed.Seconds())
	}
	return err
}

// everyBenchmark returns the requests that run all benchmarks with one count.
func everyBenchmark(jobs, runs int) io.Reader {
	var requests strings.Builder
	for _, b := range slices.Repeat(benchmarks, runs) {
		fmt.Fprintln(&requests, b.phase, jobs, b.system)
	}
	return strings.NewReader(requests.String())
}

func main() {
	jobs := flag.Int("jobs", 0, "run every benchmark with this many jobs, instead of reading requests")
	runs := flag.Int("runs", 1, "rounds of --jobs")
	flag.Parse()
	if *jobs < 0 || *runs < 1 {
		log.Fatal("--jobs and --runs must be positive")
	}
	var input io.Reader = os.Stdin
	if *jobs > 0 {
		input = everyBenchmark(*jobs, *runs)
	}
	listBenchmarks()
	requests := bufio.NewScanner(input)
	for requests.Scan() {
		// Between runs there is nothing to clean up, so a signal ends the process at once.
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		err := answer(ctx, requests.Text())
		stop()
		if err != nil {
			log.Fatalf("%q: %v", requests.Text(), err)
		}
	}
	if err := requests.Err(); err != nil {
		log.Fatal(err)
	}
}
