package wharf

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/wharfv1"
)

const (
	// patience ends a wait for something that must happen.
	patience = 2 * time.Minute
	// longGrace lets a disconnected worker keep its jobs, however long it takes to reconnect.
	longGrace = "--session-grace=10m"
)

var (
	sharedNode    func() (*testnode.Node, error)
	configureNode sync.Once
)

// TestMain also checks that no client, worker or handler of any test has left a goroutine.
func TestMain(m *testing.M) {
	stop := func() {}
	sharedNode = sync.OnceValues(func() (node *testnode.Node, err error) {
		directory, err := os.MkdirTemp("", "wharf-go-")
		if err != nil {
			return nil, err
		}
		stop = func() {
			if node != nil {
				node.Stop()
			}
			os.RemoveAll(directory)
		}
		return testnode.Launch(directory)
	})
	status := m.Run()
	stop()
	for tries := 100; status == 0; tries-- { // goleak itself waits too briefly for a busy machine.
		if err := goleak.Find(); err == nil {
			break
		} else if tries == 0 {
			log.Fatal(err)
		}
	}
}

type add struct{ A, B int }

func (add) Kind() string { return "add" }

var errBoom = errors.New("boom")

type logLines chan string

func (lines logLines) Write(line []byte) (int, error) {
	lines <- string(line)
	return len(line), nil
}

// fixture is a client with its own queue, which gives a job one attempt.
type fixture struct {
	*Client
	t     *testing.T
	ctx   context.Context
	node  *testnode.Node
	queue string
}

func setup(t *testing.T, config Config) *fixture {
	t.Parallel()
	node, err := sharedNode()
	ok(t, err)
	configureNode.Do(func() { node.Run(t, "cluster", "set", longGrace) })
	config.Addr = node.Addr
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	f := &fixture{Client: connect(t, config), t: t, ctx: ctx, node: node, queue: rand.Text()}
	f.create(f.queue)
	return f
}

func connect(t *testing.T, config Config) *Client {
	config.IgnoreEnvironment = true
	client, err := NewClient(config)
	ok(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func (f *fixture) create(queue string) {
	request := &wharfv1.CreateQueueRequest{Name: queue, Settings: &wharfv1.QueueSettings{MaxAttempts: new(uint32(1))}}
	_, err := wharfv1.NewQueueServiceClient(f.Conn()).CreateQueue(f.ctx, request)
	ok(f.t, err)
}

func (f *fixture) submit(args any, options ...SubmitOption) *JobHandle {
	f.t.Helper()
	handle, err := f.Submit(f.ctx, f.queue, args, options...)
	ok(f.t, err)
	return handle
}

// worker returns a worker whose forced stop waits for its handlers and releases, on a slow machine too.
func (f *fixture) worker(config WorkerConfig) *Worker {
	config.Logger = slog.New(slog.NewTextHandler(f.t.Output(), nil))
	w := NewWorker(f.Client, config)
	w.handlerWait, w.releaseWait = patience, patience
	return w
}

// start returns a function that waits for the result of Run.
func (f *fixture) start(w *Worker) func() error {
	result := sync.OnceValue(func() error { return w.Run(f.ctx) })
	go result()
	f.t.Cleanup(func() { _ = result() })
	f.t.Cleanup(w.abort)
	return result
}

func serve[T any](f *fixture, handle func(context.Context, *Job[T]) error) *Worker {
	w := f.worker(WorkerConfig{})
	Handle(w, f.queue, handle)
	f.start(w)
	return w
}

func (f *fixture) get(job *JobHandle) *wharfv1.Package {
	f.t.Helper()
	p, err := job.Get(f.ctx)
	ok(f.t, err)
	return p
}

func resultIs[T any](f *fixture, job *JobHandle, want T) {
	f.t.Helper()
	var got T
	ok(f.t, job.Result(f.ctx, &got))
	equal(f.t, got, want)
}

func (f *fixture) dies(job *JobHandle, code string, attempts uint32) *wharfv1.Failure {
	f.t.Helper()
	p := errorAs[*JobError](f.t, job.Result(f.ctx, nil)).Package
	equal(f.t, fmt.Sprintln(p.State, p.Attempts, p.LastFailure.GetCode()), fmt.Sprintln(wharfv1.State_DEAD, attempts, code))
	return p.LastFailure
}

func ok(t *testing.T, err error) {
	t.Helper()
	errorIs(t, err, nil)
}

func errorIs(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got the error %v, want %v", err, target)
	}
}

func errorAs[E error](t *testing.T, err error) (found E) {
	t.Helper()
	if !errors.As(err, &found) {
		t.Fatalf("got the error %v, want a %T", err, found)
	}
	return found
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %#v, want %#v", got, want)
	}
}

func mentions(t *testing.T, value any, part string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(value), part) {
		t.Fatalf("%q is missing in: %v", part, value)
	}
}
