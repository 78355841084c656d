package wharf

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"wharf.example/wharf/wharfv1"
)

// interrupt stops the worker as if its DrainTimeout had passed.
func (f *fixture) interrupt(w *Worker) error {
	ended, cancel := context.WithCancel(f.ctx)
	cancel()
	return w.Stop(ended)
}

func TestACancelledHandlerKeepsItsJobUntilItReturns(t *testing.T) {
	f := setup(t, Config{})
	w, started := f.worker(WorkerConfig{Concurrency: 3}), make(chan struct{}, 3)
	Handle(w, f.queue, func(ctx context.Context, job *Job[any]) error {
		work := func(context.Context) (string, error) {
			started <- struct{}{}
			<-ctx.Done()
			return "first", job.SaveCheckpoint(context.WithoutCancel(ctx), []byte("saved"))
		}
		if job.ID == "step" {
			_, err := Step(ctx, "work", work)
			return errors.Join(err, ctx.Err())
		}
		result, err := work(ctx)
		if job.ID == "finished" {
			return errors.Join(err, job.SetResult(result))
		}
		return ctx.Err()
	})
	finished, unfinished, step := f.submit(nil, ID("finished")), f.submit(nil, ID("unfinished")), f.submit(nil, ID("step"))
	f.start(w)
	for range cap(started) {
		<-started
	}
	errorIs(t, f.interrupt(w), ErrStopped)
	serve(f, func(ctx context.Context, job *Job[any]) error {
		result, err := Step(ctx, "work", func(context.Context) (string, error) { return "second", nil })
		return errors.Join(err, job.SetResult([]any{result, string(job.Checkpoint), job.Attempt}))
	})
	resultIs(f, finished, "first")
	resultIs(f, unfinished, []any{"second", "saved", 1.0})
	resultIs(f, step, []any{"first", "saved", 1.0})
}

func TestStoppingReleasesTheHalfOfABatchThatHasNotRunAgain(t *testing.T) {
	f := setup(t, Config{})
	jobs, halved := []*JobHandle{f.submit(add{1, 2}), f.submit(add{2, 1})}, make(chan struct{})
	var calls atomic.Int32
	w := f.worker(WorkerConfig{})
	HandleBatch(w, f.queue, BatchConfig{Size: 2, Wait: time.Hour}, func(ctx context.Context, _ []*Job[add]) error {
		if calls.Add(1) == 2 {
			close(halved)
			<-ctx.Done()
		}
		return errBoom
	})
	f.start(w)
	<-halved
	errorIs(t, f.interrupt(w), ErrStopped)
	equal(t, calls.Load(), 2)
	for _, job := range jobs {
		equal(t, f.get(job).State, wharfv1.State_READY)
	}
}

func TestStoppingGivesUpOnAHandlerThatIgnoresItsContext(t *testing.T) {
	if testing.Short() {
		t.Skip("the worker waits for 5 seconds")
	}
	f := setup(t, Config{})
	w, started := f.worker(WorkerConfig{}), make(chan struct{})
	w.handlerWait = handlerWait
	Handle(w, f.queue, func(context.Context, *Job[any]) error { close(started); <-t.Context().Done(); return nil })
	job := f.submit(nil)
	f.start(w)
	<-started
	err := f.interrupt(w)
	errorIs(t, err, ErrStopped)
	mentions(t, err, "still running: 1")
	p := f.get(job)
	equal(t, []any{p.State, p.Attempts}, []any{wharfv1.State_READY, uint32(0)})
}
