package wharf

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

type addThree struct{ A, B, C int }

func (addThree) Kind() string { return "add" }

func TestAnOldWorkerLeavesANewJobToANewWorker(t *testing.T) {
	for name, register := range map[string]func(*Worker, string){
		"key": func(w *Worker, queue string) { Handle(w, queue, sum) },
		"key in a batch": func(w *Worker, queue string) {
			HandleBatch(w, queue, BatchConfig{Size: 1}, func(context.Context, []*Job[add]) error { return nil })
		},
		"kind": func(w *Worker, queue string) {
			for i := range maxPairs + 1 {
				w.register(queue, fmt.Sprint("kind", i), nil, nil)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := setup(t, Config{})
			logger, await := f.logged()
			old, job := NewWorker(f.Client, WorkerConfig{Logger: logger}), f.submit(addThree{1, 2, 3})
			register(old, f.queue)
			f.start(old)
			await("queue " + f.queue)
			ok(t, old.Stop(f.ctx))
			serve(f, func(_ context.Context, job *Job[addThree]) error {
				return job.SetResult([]int{job.Args.C, job.Attempt})
			})
			resultIs(f, job, []int{3, 1})
		})
	}
}

// deliver runs a job as if a cluster had delivered it.
func deliver(t *testing.T, w *Worker, delivery *wharfv1.Delivery) attempt.Outcome {
	return attempt.Invoke(t.Context(), w, []attempt.Job{{Delivery: delivery, InCluster: true}})[0]
}

func TestSnoozesCoverASlowRolloutAndThenTheJobFails(t *testing.T) {
	occurrence := map[string]string{"task.declaration": "digest"}
	for _, c := range []struct {
		kind, code string
		labels     map[string]string
	}{{"add", "BAD_ARGUMENTS", nil}, {"add", "BAD_ARGUMENTS", occurrence}, {"new", "UNKNOWN_TASK", nil}, {"new", "", occurrence}} {
		var log strings.Builder
		w := NewWorker(nil, WorkerConfig{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		Handle(w, "q", sum)
		// The first deliveries of a durable job have ended in its own waits.
		steps, p := make([]*wharfv1.Step, 200), &wharfv1.Package{Queue: "q", Id: "job", Kind: c.kind, Payload: []byte(`{"C": 1}`), Labels: c.labels}
		var snoozes []time.Duration
		var total time.Duration
		var outcome attempt.Outcome
		for n := 0; n < 1000 && outcome.Fail == nil; n++ {
			outcome = deliver(t, w, &wharfv1.Delivery{Package: p, Steps: steps, Redeliveries: uint32(len(steps) + n)})
			snoozes = append(snoozes, outcome.Suspend.GetSnooze().AsDuration())
			total += snoozes[n]
			if outcome.Suspend != nil {
				mentions(t, outcome.Suspend.Unrunnable, map[string]string{"add": `"C"`, "new": `the kind "new"`}[c.kind])
			}
		}
		equal(t, outcome.Fail.GetCode(), c.code)
		if snoozes[0] > 50*time.Millisecond || total < 45*time.Minute || c.code != "" && total > 2*time.Hour {
			t.Errorf("%+v: the snoozes are %v", c, snoozes)
		}
		equal(t, []int{strings.Count(log.String(), "snoozing such packages"), strings.Count(log.String(), "`wharf cancel q job`")}, []int{1, 1})
	}
}

func TestOnlyAnUnknownKeyIsSnoozed(t *testing.T) {
	w := NewWorker(nil, WorkerConfig{Logger: slog.New(slog.DiscardHandler)})
	Handle(w, "q", func(context.Context, *Job[nested]) error { return nil })
	for payload, snoozed := range map[string]bool{`{"Terms": [{"C": 1}]}`: true, `{"Terms": 1}`: false, `{"Terms"`: false, `{} {}`: false} {
		outcome := deliver(t, w, &wharfv1.Delivery{Package: &wharfv1.Package{Queue: "q", Id: "job", Kind: "nested", Payload: []byte(payload)}})
		equal(t, []bool{outcome.Suspend != nil, outcome.Fail.GetCode() != "BAD_ARGUMENTS"}, []bool{snoozed, snoozed})
	}
}

type nested struct{ Terms []add }

func (nested) Kind() string { return "nested" }

type (
	purge struct {
		*Paging
		DryRun  bool `json:"dry_run,omitzero"`
		Force   *bool
		Extra   any
		Skipped int `json:"-"`
		Named   add `json:"terms"`
		Size    *int
	}
	Paging struct {
		*Paging
		Limit, Size int
	}
	ownDefaults struct{ Limit int }
)

func (d *ownDefaults) UnmarshalJSON([]byte) error { d.Limit = 10; return nil }

func TestAKeyThatPythonLeftToItsDefaultIsNotZeroed(t *testing.T) {
	for _, c := range []struct {
		args         any
		payload, key string
		fails        bool
	}{
		{purge{}, `{}`, "dry_run", true},
		{&purge{}, ``, "dry_run", true},
		{purge{}, `{}`, "limit", true},
		{purge{}, `{}`, "terms", true},
		{purge{}, `{"dry_run": false}`, "dry_run", false},
		{purge{}, `{"Limit": 0}`, "limit", false},
		{purge{}, `{}`, "force", false},
		{purge{}, `{}`, "extra", false},
		{purge{}, `{}`, "size", false},
		{purge{}, `{}`, "skipped", false},
		{purge{}, `{}`, "a", false},
		{ownDefaults{}, `{}`, "limit", false},
		{map[string]int{}, `{}`, "limit", false},
		{Raw{}, `{}`, "data", false},
	} {
		mark, err := json.Marshal(map[string]any{"*": "Europe/Berlin", "defaults": []string{c.key}})
		ok(t, err)
		p := &wharfv1.Package{Payload: []byte(c.payload), Labels: map[string]string{"task.zones": string(mark)}}
		if err := checkDefaults(p, reflect.TypeOf(c.args)); (err != nil) != c.fails {
			t.Errorf("%+v: got %v", c, err)
		}
	}
	f := setup(t, Config{})
	serve(f, func(_ context.Context, job *Job[purge]) error { return job.SetResult(job.Args.DryRun) })
	mentions(t, f.dies(f.submit(struct{}{}, Label("task.zones", `{"defaults":["dry_run"]}`)), "BAD_ARGUMENTS", 1).Message, `"dry_run"`)
	resultIs(f, f.submit(struct{}{}, Label("task.zones", `{"defaults":`)), false)
	resultIs(f, f.submit(struct{}{}), false)
}
