package wharf

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"wharf.example/wharf/wharfv1"
)

func sum(_ context.Context, job *Job[add]) error { return job.SetResult(job.Args.A + job.Args.B) }

func TestAFaultyHandlerFailsOnlyItsAttempt(t *testing.T) {
	f := setup(t, Config{})
	cases := []struct {
		code, message string
		handle        func(*Delivery) error
	}{
		{"PANIC", "worker_test.go", func(*Delivery) error { panic(strings.Repeat("long", 9999)) }},
		{"PANIC", "Goexit", func(*Delivery) error { runtime.Goexit(); return nil }},
		{"PANIC", "nil pointer", func(*Delivery) error { return (*os.PathError)(nil) }},
		{"MINE", "\uFFFDé", func(*Delivery) error { return WithCode("MINE", errors.New("\xff"+strings.Repeat("é", 9999))) }},
		{"CHILD_REJECTED", "missing", func(d *Delivery) error { return d.AddChild(f.ctx, "missing", nil) }},
		{"", "UTF-8", func(d *Delivery) error { _ = d.AddChild(f.ctx, "\xff", nil); return nil }},
		{"TOO_MANY_CHILDREN", "1001", func(d *Delivery) (err error) {
			for range 1001 {
				err = d.AddChild(f.ctx, f.queue, nil)
			}
			return err
		}},
	}
	serve(f, func(_ context.Context, job *Job[int]) error { return cases[job.Args].handle(job.Delivery) })
	for i, c := range cases {
		mentions(t, f.dies(f.submit(i), c.code, 1).Message, c.message)
	}
	f.dies(f.submit("text"), "BAD_ARGUMENTS", 1)
}

func TestAResultThatCannotBeEncodedEndsTheJobAtOnce(t *testing.T) {
	f := setup(t, Config{})
	results := []any{sum, make(chan int), errBoom}
	serve(f, func(_ context.Context, job *Job[int]) error {
		_ = job.SetResult(results[job.Args])
		return nil
	})
	for i := range results {
		mentions(t, f.dies(f.submit(i, MaxAttempts(2)), "RESULT_NOT_SERIALIZABLE", 1).Message, "work was done")
	}
}

func TestKindsSelectHandlersInsideTheMiddleware(t *testing.T) {
	f := setup(t, Config{})
	wrap := func(name string) Middleware {
		return func(ctx context.Context, _ *Delivery, next func(context.Context) error) error {
			if err := next(ctx); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			return nil
		}
	}
	w := f.worker(WorkerConfig{Middleware: []Middleware{wrap("outer"), wrap("inner")}})
	Handle(w, "default/"+f.queue, sum)
	Handle(w, f.queue, func(_ context.Context, job *Job[*report]) error { return job.SetResult(job.Args.Day) })
	Handle(w, f.queue, func(ctx context.Context, _ *Job[Raw]) error { panic(DeliveryFromContext(ctx).Kind) })
	f.start(w)
	resultIs(f, f.submit(add{1, 2}), 3)
	resultIs(f, f.submit([]byte("null"), Kind("report")), 0)
	mentions(t, f.dies(f.submit(nil, Kind("other")), "PANIC", 1).Message, "outer: inner: panic: other")
}

func TestCheckpointsAndProgressOutliveAnAttempt(t *testing.T) {
	f := setup(t, Config{})
	serve(f, func(ctx context.Context, job *Job[any]) error {
		switch string(job.Checkpoint) {
		case "":
			return errors.Join(job.SaveCheckpoint(ctx, []byte("snoozed")), Snooze(0))
		case "snoozed":
			return errors.Join(job.SaveCheckpoint(ctx, []byte("failed")), RetryAfter(0, errBoom))
		}
		job.Progress(0.5, "half")
		return Permanent(errBoom)
	})
	job := f.submit(nil, MaxAttempts(9))
	f.dies(job, "", 2)
	equal(t, f.get(job).Progress.GetMessage(), "half")
}

func TestAChildGetsTheResultOfItsDependency(t *testing.T) {
	f := setup(t, Config{})
	serve(f, func(ctx context.Context, job *Job[int]) error {
		switch job.ID {
		case "parent":
			return errors.Join(job.AddChild(ctx, f.queue, 7, ID("first")), job.AddChild(ctx, f.queue, 0, ID("second"), After("", "first")))
		case "second":
			job.Fail(job.Input(0, &job.Args))
		}
		return job.SetResult(job.Args + 1)
	})
	ok(t, f.submit(0, ID("parent")).Result(f.ctx, nil))
	resultIs(f, f.Job(f.queue, "second"), 9)
}

func TestATaskLimitsOnlyAttemptsThatComeFromTheQueue(t *testing.T) {
	f := setup(t, Config{})
	f.node.Run(t, "queue", "update", f.queue, "--max-attempts", "9")
	serve(f, func(_ context.Context, job *Job[report]) error {
		return RetryAfter(0, WithCode(fmt.Sprint(job.Attempt), errBoom))
	})
	f.dies(f.submit(nil, Kind("report")), "1", 1)
	f.dies(f.submit(nil, Kind("report"), MaxAttempts(3)), "3", 3)
}

func TestJobTimeoutFailsTheAttemptWithoutACompensation(t *testing.T) {
	f := setup(t, Config{})
	w := f.worker(WorkerConfig{JobTimeout: 20 * time.Millisecond})
	Handle(w, f.queue, func(ctx context.Context, _ *Job[any]) error {
		_, _ = Step(ctx, "slow", func(ctx context.Context) (int, error) { <-ctx.Done(); return 0, ctx.Err() })
		_, err := Step(ctx, "undo", one)
		return err
	})
	f.start(w)
	f.dies(f.submit(nil), "timeout", 1)
}

func TestStoppingWaitsForHandlersOrReleasesTheirJobs(t *testing.T) {
	for _, way := range []string{"graceful", "context", "DrainTimeout"} {
		t.Run(way, func(t *testing.T) {
			f := setup(t, Config{})
			w := f.worker(WorkerConfig{DrainTimeout: map[string]time.Duration{"DrainTimeout": 1}[way]})
			started, cause := make(chan struct{}), make(chan error, 1)
			Handle(w, f.queue, func(ctx context.Context, _ *Job[any]) error {
				if close(started); way == "graceful" {
					<-w.draining.Done()
				} else {
					<-ctx.Done()
				}
				cause <- context.Cause(ctx)
				return ctx.Err()
			})
			job, ended := f.submit(nil), f.start(w)
			<-started
			ctx, cancel := context.WithCancel(f.ctx)
			defer cancel()
			want := ErrStopped
			if way == "context" {
				cancel()
			} else if way == "graceful" {
				want = nil
			}
			for _, err := range []error{w.Stop(ctx), ended(), <-cause} {
				errorIs(t, err, want)
			}
			serve(f, func(_ context.Context, job *Job[any]) error { return job.SetResult(true) })
			resultIs(f, job, want != nil)
			mentions(t, w.Run(f.ctx), "only once")
		})
	}
}

func TestAWorkerFollowsQueuesThatAreCreatedAndDeleted(t *testing.T) {
	f := setup(t, Config{})
	w, later := f.worker(WorkerConfig{StopWhenEnded: true}), f.queue+"-later"
	Handle(w, f.queue, sum)
	Handle(w, later, func(context.Context, *Job[any]) error { return nil })
	ended := f.start(w)
	for range 2 {
		resultIs(f, f.submit(add{1, 1}), 2)
		f.create(later)
		job, err := f.Submit(f.ctx, later, nil)
		ok(t, err)
		ok(t, job.Result(f.ctx, nil))
		_, err = wharfv1.NewQueueServiceClient(f.Conn()).DeleteQueue(f.ctx, &wharfv1.DeleteQueueRequest{Name: later})
		ok(t, err)
	}
	f.node.Run(t, "queue", "seal", f.queue)
	ok(t, errors.Join(ended(), f.ctx.Err()))
}

func TestABatchIsolatesTheJobsAtFault(t *testing.T) {
	f := setup(t, Config{})
	good, poison, refused, malformed := f.submit(add{1, 2}), f.submit(add{1, 0}), f.submit(add{0, 1}), f.submit("text", Kind("add"))
	w := f.worker(WorkerConfig{})
	HandleBatch(w, f.queue, BatchConfig{Wait: 50 * time.Millisecond}, func(ctx context.Context, jobs []*Job[add]) error {
		for _, job := range jobs {
			if job.Fail(job.SetResult(8 / job.Args.B)); job.Args.A == 0 {
				job.Fail(Sleep(ctx, "nap", 0))
			}
		}
		return nil
	})
	f.start(w)
	resultIs(f, good, 4)
	f.dies(poison, "PANIC", 1)
	f.dies(refused, "STEP_INVALID", 1)
	f.dies(malformed, "BAD_ARGUMENTS", 1)
}

func TestAnInvalidWorkerDoesNotStart(t *testing.T) {
	f := setup(t, Config{})
	for problem, config := range map[string]WorkerConfig{
		"Concurrency":     {Concurrency: 1001},
		"negative":        {JobTimeout: -1},
		"UTF-8":           {Name: "\xff"},
		"BAD_FIELD":       {Name: strings.Repeat("a", 300)},
		"BatchMiddleware": {Middleware: make([]Middleware, 1)},
	} {
		w := f.worker(config)
		HandleBatch(w, f.queue, BatchConfig{}, func(context.Context, []*Job[add]) error { return nil })
		mentions(t, w.Run(f.ctx), problem)
	}
	mentions(t, f.worker(WorkerConfig{}).Run(f.ctx), "at least one handler")
}

func TestTooManyKindsWidenTheLargestSubscription(t *testing.T) {
	for count, want := range map[int]int{maxPairs - 2: maxPairs - 2, maxPairs - 1: 0} {
		all := subscriptions(map[string][]string{"a": {"x", "y"}, "b": strings.Fields(strings.Repeat("kind ", count))}, nil)
		equal(t, []int{len(all[0].Kinds), len(all[1].Kinds)}, []int{2, want})
	}
}

func TestATaskRejectsArgumentsThatItWouldLose(t *testing.T) {
	f := setup(t, Config{})
	w := f.worker(WorkerConfig{})
	Handle(w, f.queue, sum)
	Handle(w, f.queue, func(context.Context, *Job[*report]) error { return nil })
	Handle(w, f.queue, func(_ context.Context, job *Job[struct{ A int }]) error { return job.SetResult(job.Args.A) })
	f.start(w)
	for _, kind := range []string{"add", "report"} {
		p := &wharfv1.Package{Queue: f.queue, Kind: kind, Payload: []byte(`{"user_id": 7}`)}
		failure := deliver(t, w, &wharfv1.Delivery{Package: p, Redeliveries: maxSnoozes}).Fail
		equal(t, failure.GetCode(), "BAD_ARGUMENTS")
		mentions(t, failure.Message, `unknown field "user_id"`)
	}
	f.dies(f.submit(`{"a": 1} {"b": 2}`, Kind("add")), "BAD_ARGUMENTS", 1)
	resultIs(f, f.submit("{\"a\": 1}\n", Kind("add")), 1)
	resultIs(f, f.submit(add{1, 2}, Kind("event")), 1)
}

func TestAHandlerThatIgnoresJobTimeoutIsLoggedAndKeepsItsJob(t *testing.T) {
	f := setup(t, Config{})
	single, batched, warnings := f.submit(nil, Kind("report")), f.submit(add{}), make(logLines, 100)
	logger := slog.New(slog.NewTextHandler(warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
	w := NewWorker(f.Client, WorkerConfig{JobTimeout: time.Millisecond, Logger: logger})
	resumed, resume := context.WithCancel(f.ctx)
	defer resume()
	hang := func(ctx context.Context, job *Delivery) error {
		<-ctx.Done()
		<-resumed.Done()
		return job.SetResult(job.Attempt)
	}
	Handle(w, f.queue, func(ctx context.Context, job *Job[report]) error { return hang(ctx, job.Delivery) })
	HandleBatch(w, f.queue, BatchConfig{Size: 1}, func(ctx context.Context, jobs []*Job[add]) error { return hang(ctx, jobs[0].Delivery) })
	f.start(w)
	for log := ""; !strings.Contains(log, single.ID) || !strings.Contains(log, batched.ID); {
		select {
		case line := <-warnings:
			if strings.Contains(line, "JobTimeout") {
				log += line
			}
		case <-f.ctx.Done():
			t.Fatalf("a job is missing in the log: %s", log)
		}
	}
	resume()
	resultIs(f, single, 1)
	resultIs(f, batched, 1)
}

func TestMaxRunEndsTheAttemptOfAHandlerThatIgnoresJobTimeout(t *testing.T) {
	f := setup(t, Config{})
	f.node.Run(t, "queue", "update", f.queue, "--lease=10m", "--max-run=1s")
	w := f.worker(WorkerConfig{JobTimeout: time.Millisecond})
	Handle(w, f.queue, func(context.Context, *Job[any]) error { <-t.Context().Done(); return nil })
	f.start(w)
	equal(t, f.dies(f.submit(nil), "", 1).Cause, wharfv1.Cause_TIMED_OUT)
}

func TestACancelledHalfThatHangsDoesNotHoldTheOtherHalf(t *testing.T) {
	f := setup(t, Config{})
	first, second, hangs := f.submit(add{}), f.submit(add{1, 2}), make(chan struct{})
	w := f.worker(WorkerConfig{})
	HandleBatch(w, f.queue, BatchConfig{Size: 2, Wait: time.Hour}, func(_ context.Context, jobs []*Job[add]) error {
		if len(jobs) == 1 {
			close(hangs)
			<-t.Context().Done()
		}
		return errBoom
	})
	f.start(w)
	<-hangs
	ok(t, first.Cancel(f.ctx, "it hangs"))
	serve(f, sum)
	resultIs(f, second, 3)
}

func TestOnlyJobsWithoutAFreeSlotMoveToAnIdleWorker(t *testing.T) {
	f := setup(t, Config{})
	filling, calls := f.queue+"-filling", make(chan string, 100)
	f.create(filling)
	finished, finish := context.WithCancel(f.ctx)
	defer finish()
	start := func(name string, wait time.Duration, queues ...string) {
		w := f.worker(WorkerConfig{})
		for _, queue := range queues {
			HandleBatch(w, queue, BatchConfig{Size: 10, Wait: wait}, func(_ context.Context, jobs []*Job[any]) error {
				for _, job := range jobs {
					calls <- job.ID + " " + name
				}
				if jobs[0].ID == "slow" {
					<-finished.Done()
				}
				return nil
			})
		}
		f.start(w)
	}
	lease := func(queue string, ids ...string) (jobs []*JobHandle) {
		for _, id := range ids {
			job, err := f.Submit(f.ctx, queue, nil, ID(id))
			ok(t, err)
			for f.get(job).State != wharfv1.State_LEASED {
			}
			jobs = append(jobs, job)
		}
		return jobs
	}
	complete := func(jobs []*JobHandle) {
		for _, job := range jobs {
			ok(t, job.Result(f.ctx, nil))
		}
	}
	start("busy", time.Millisecond, f.queue)
	start("filling", time.Hour, filling)
	slow := lease(f.queue, "slow")
	equal(t, <-calls, "slow busy")
	behind, joined := lease(f.queue, "a", "b", "c"), lease(filling, "x", "y")
	start("idle", time.Millisecond, f.queue, filling)
	complete(behind)
	finish()
	f.node.Run(t, "queue", "seal", filling)
	complete(append(slow, joined...))
	var ran []string
	for range len(calls) {
		ran = append(ran, <-calls)
	}
	slices.Sort(ran)
	equal(t, ran, []string{"a idle", "b idle", "c idle", "x filling", "y filling"})
}

func TestAPauseReleasesTheWholeBatchWithoutAnAttempt(t *testing.T) {
	f := setup(t, Config{})
	handles, w := []*JobHandle{f.submit(nil), f.submit(nil), f.submit(nil)}, f.worker(WorkerConfig{})
	HandleBatch(w, f.queue, BatchConfig{Size: 3, Wait: time.Hour}, func(_ context.Context, jobs []*Job[any]) error {
		if jobs[0].Redeliveries == 0 {
			return PauseGroup(0)
		}
		for _, job := range jobs {
			job.Fail(job.SetResult(job.Attempt))
		}
		return nil
	})
	f.start(w)
	for _, handle := range handles {
		resultIs(f, handle, 1)
	}
}
