package wharf

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"
)

type twice struct{}

func (twice) Kind() string                  { return "twice" }
func (twice) SubmitOptions() []SubmitOption { return []SubmitOption{MaxAttempts(2)} }

// failTwice fails each attempt in the named way.
func (f *fixture) failTwice(ctx context.Context, job *Job[twice], way string) error {
	failure := fmt.Errorf("%d of %d", job.Attempt, job.MaxAttempts)
	succeed := func(context.Context) (int, error) { return 0, nil }
	var err error
	switch way {
	case "retry after":
		return RetryAfter(time.Duration(job.Attempt-1)*time.Hour, failure)
	case "timeout":
		<-ctx.Done()
	case "rejected completion":
		return job.AddChild(ctx, "missing", nil)
	case "snooze":
		if job.Redeliveries%2 == 0 {
			return Snooze(0)
		}
	case "steps":
		for i := range min(job.Attempt, 3) {
			_, err = Step(ctx, fmt.Sprint(i), succeed)
		}
	case "sleep":
		err = Sleep(ctx, "nap", time.Millisecond)
	case "retrying":
		_, err = RetryingStep(ctx, "own", RetryPolicy{Backoff: time.Millisecond}, func(context.Context) (int, error) { return 0, failure })
	case "cancel":
		if _, err = Step(ctx, "book", succeed); job.Attempt == 2 {
			err = f.Job(job.Queue, job.ID).CancelGracefully(f.ctx, "", time.Hour)
		} else if job.Attempt > 2 && errors.Is(Sleep(ctx, "wait", time.Hour), ErrSuspended) {
			return ErrSuspended
		}
	}
	return errors.Join(err, failure)
}

func TestATasksLimitEndsAJobLikeItsOwn(t *testing.T) {
	for way, want := range map[string]string{
		"error": "DEAD 2", "retry after": "DEAD 2", "timeout": "DEAD 2", "rejected completion": "DEAD 2", "snooze": "DEAD 2",
		"steps": "DEAD 4", "sleep": "DEAD 2", "retrying": "DEAD 1", "cancel": "CANCELLED 3", "lower queue limit": "DEAD 2",
	} {
		t.Run(way, func(t *testing.T) {
			f := setup(t, Config{})
			ofQueue := "9"
			if way == "lower queue limit" {
				ofQueue = "1"
			}
			f.node.Run(t, "queue", "update", f.queue, "--max-attempts", ofQueue, "--backoff-initial", "1ms")
			var config WorkerConfig
			if way == "timeout" {
				config.JobTimeout = time.Millisecond
			}
			w := f.worker(config)
			Handle(w, f.queue, func(ctx context.Context, job *Job[twice]) error { return f.failTwice(ctx, job, way) })
			f.start(w)
			ending := func(job *JobHandle) []string {
				p := errorAs[*JobError](t, job.Result(f.ctx, nil)).Package
				return []string{fmt.Sprint(p.State, p.Attempts), fmt.Sprint(p.MaxAttempts), p.LastFailure.GetCode(), p.LastFailure.GetMessage()}
			}
			own, plain := f.submit(twice{}, ID("own")), f.submit(nil, Kind("twice"), ID("plain"))
			equal(t, ending(own)[0], want)
			equal(t, ending(plain), ending(own))
			if way != "cancel" {
				f.node.Run(t, "retry", f.queue, "own")
				f.node.Run(t, "retry", f.queue, "plain")
				equal(t, ending(plain), ending(own))
			}
		})
	}
}
