package wharftest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf"
	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/wharfv1"
)

func workerOf(client *wharf.Client, handler func(context.Context, *wharf.Job[int]) error) *wharf.Worker {
	worker := wharf.NewWorker(client, wharf.WorkerConfig{})
	wharf.Handle(worker, "q", handler)
	return worker
}

func prints(t *testing.T, want string, values ...any) {
	t.Helper()
	if got := strings.TrimSpace(fmt.Sprintln(values...)); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestInputsAndEffects(t *testing.T) {
	worker := workerOf(nil, func(ctx context.Context, job *wharf.Job[int]) error {
		var input string
		prints(t, "<nil>", job.Input(0, &input))
		prints(t, "7 id 3 old in", job.Args, job.ID, job.Attempt, string(job.Checkpoint), input)
		job.Progress(0.5, "half")
		kept, err := wharf.Step(ctx, "kept", func(context.Context) (int, error) { panic("repeated") })
		return errors.Join(err, job.SaveCheckpoint(ctx, []byte("new")), job.AddChild(ctx, "next", nil), job.SetResult(kept))
	})
	o := Run(t, worker, Job{
		Queue: "default/q", Args: 7, Options: []wharf.SubmitOption{wharf.ID("id")},
		Attempt: 3, Checkpoint: []byte("old"), Inputs: []any{"in"}, Steps: map[string]any{"kept": 9},
	})
	prints(t, "true 9 new half next", o.Completed, string(o.Result.Data), string(o.Checkpoint), o.Progress.Message, o.Children[0].Queue)
}

func TestOtherOutcomes(t *testing.T) {
	run := func(err error) Outcome {
		o := Run(t, workerOf(nil, func(context.Context, *wharf.Job[int]) error { return err }), Job{Queue: "q"})
		prints(t, "false", o.Completed)
		return o
	}
	dead := run(wharf.Permanent(errors.ErrUnsupported))
	prints(t, "true true", errors.Is(dead.Err, errors.ErrUnsupported), dead.Failure.Permanent)
	prints(t, "1s 2s 3", run(wharf.Snooze(time.Second)).Snooze, run(wharf.PauseGroup(2*time.Second)).Pause, string(run(wharf.ContinueAs(3)).Continue.Data))
	prints(t, "UNKNOWN_TASK", Run(t, workerOf(nil, nil), Job{Queue: "other"}).Failure.Code)
}

func TestABatch(t *testing.T) {
	worker := wharf.NewWorker(nil, wharf.WorkerConfig{})
	wharf.HandleBatch(worker, "q", wharf.BatchConfig{}, func(_ context.Context, jobs []*wharf.Job[int]) error {
		jobs[0].Fail(errors.New("bad"))
		return jobs[1].SetResult(jobs[0].Args + jobs[1].Args)
	})
	o := RunBatch(t, worker, Job{Queue: "q", Args: 1}, Job{Queue: "q", Args: 2})
	prints(t, "bad 3", o[0].Err, string(o[1].Result.Data))
}

// workflow returns a handler that uses each type of step. It ignores ErrSuspended, which stops the later steps anyway.
func workflow() func(context.Context, *wharf.Job[int]) error {
	calls := 0
	return func(ctx context.Context, job *wharf.Job[int]) error {
		if job.Args == 1 {
			return wharf.Permanent(errors.New("the child fails"))
		}
		tries, _ := wharf.RetryingStep(ctx, "flaky", wharf.RetryPolicy{Backoff: time.Millisecond}, func(context.Context) (int, error) {
			if calls++; calls < 3 {
				return 0, errors.New("again")
			}
			return calls, nil
		})
		sleep := func(d time.Duration) func(context.Context) (any, error) {
			return func(ctx context.Context) (any, error) { return nil, wharf.Sleep(ctx, d.String(), d) }
		}
		winner, _, _ := wharf.First(ctx, sleep(time.Hour), sleep(time.Millisecond))
		_, late := wharf.WaitSignal[int](ctx, "never", wharf.Timeout(time.Millisecond))
		signal, _ := wharf.WaitSignal[string](ctx, "approved")
		message, _ := wharf.Receive[int](ctx, "first", "item")
		_, failed := wharf.Call[int](ctx, "child", wharf.NewSubmission("q", 1))
		return job.SetResult([]any{job.MaxAttempts, tries, winner, fmt.Sprint(late), signal, message, errors.Is(failed, wharf.ErrChildFailed)})
	}
}

func TestStepsAgreeWithANode(t *testing.T) {
	t.Setenv("WHARF_CA", "of-another-cluster")
	node, ctx := StartNode(t), t.Context()
	node.Run(t, "queue", "create", "q")
	StartWorker(t, workerOf(node.Client, workflow()))
	handle, err := node.Client.Submit(ctx, "q", 0)
	if err != nil {
		t.Fatal(err)
	}
	var want []byte
	prints(t, "<nil>", errors.Join(handle.Signal(ctx, "approved", "yes"), handle.Send(ctx, wharf.Message{Name: "item", Value: 4}), handle.Result(ctx, &want)))

	o := Run(t, workerOf(nil, workflow()), Job{Queue: "q", Waits: map[string]any{"approved": "yes", "first": 4, "child": errors.New("dead")}})
	prints(t, string(want), string(o.Result.Data))
	prints(t, "1 3", len(o.Children), string(o.Steps["flaky"].Data))
	prints(t, "[approved]", Run(t, workerOf(nil, workflow()), Job{Queue: "q"}).Waiting)
}

func TestANodeThatCannotStartSaysWhy(t *testing.T) {
	_, flag := testnode.Launch(t.TempDir(), "--no-such-flag")
	t.Setenv("WHARF_BIN", "./missing")
	_, binary := testnode.Launch(t.TempDir())
	prints(t, "true true", strings.Contains(flag.Error(), "--no-such-flag"), strings.Contains(binary.Error(), "set WHARF_BIN"))
}

func TestAJobLogsToTheWorkersLogger(t *testing.T) {
	var output strings.Builder
	worker := wharf.NewWorker(nil, wharf.WorkerConfig{Logger: slog.New(slog.NewTextHandler(&output, nil))})
	wharf.Handle(worker, "q", func(_ context.Context, job *wharf.Job[int]) error {
		job.Logger().Info("counting", "to", job.Args)
		return errors.New("down")
	})
	outcome := Run(t, worker, Job{Queue: "q", Args: 3})
	if !strings.Contains(output.String(), "msg=counting queue=q") {
		t.Errorf("the output is %q", &output)
	}
	if !proto.Equal(outcome.Failure, &wharfv1.Failed{Message: "down"}) {
		t.Errorf("the failure is %v", outcome.Failure)
	}
}
