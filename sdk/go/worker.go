package wharf

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/session"
)

const (
	defaultDrainTimeout = 5 * time.Minute
	handlerWait         = 5 * time.Second
	releaseWait         = 2 * time.Second
)

// ErrStopped means that a stopping worker did not wait for all of its jobs. It is the [context.Cause] of their handlers.
var ErrStopped = session.ErrStopped

// WorkerConfig describes a worker. The zero value is valid.
type WorkerConfig struct {
	// Name and Labels are shown by `wharf worker list`. Default: the host name and the process id.
	Name   string
	Labels map[string]string
	// App names the application that owns the schedules of [Worker.Periodic]. The cluster also deletes the
	// schedules that the application no longer declares. Default: none.
	App string
	// Concurrency is the number of handlers that run at once across all queues, at most 1,000. Batch handlers have their
	// own. Default: 1.
	Concurrency int
	// MaxInFlight limits the running and prefetched jobs together, apart from batches, to at most 1,000.
	// Default: the work of 100 ms plus two round trips.
	MaxInFlight int
	// MaxInFlightBytes limits their size. Default: 16 MiB, and no limit for a batch.
	MaxInFlightBytes int
	// JobTimeout is the deadline of a handler's context. The attempt ends when the handler returns, or at the queue's
	// max_run. A handler that ignores the deadline is logged, and still counts against Concurrency. Default: none.
	JobTimeout time.Duration
	// DrainTimeout is how long a stopping worker waits for its handlers. It then cancels their contexts, and gives them
	// 5 seconds to return. A job that is not completed by then is released without counting an attempt. Default: 5 minutes.
	DrainTimeout time.Duration
	// StopWhenEnded stops the worker once all its queues are sealed and empty, or have been deleted.
	StopWhenEnded bool
	// Middleware wraps the handlers of single jobs. The first is outermost.
	Middleware []Middleware
	// BatchMiddleware wraps batch handlers. With Middleware and a batch handler, it must not be nil.
	BatchMiddleware []BatchMiddleware
	// Probes is the HOST:PORT on which Run serves HTTP probes. /readyz answers 503 while the worker is stuck, draining or
	// disconnected. /livez does so once it has been stuck for five minutes, and never because the cluster is down. A worker
	// is stuck if handlers that have outlived their JobTimeout or lease hold all of its slots. Default: none.
	Probes string
	// Logger gets changes of the connection, and each failure with its handler's context. Default: slog.Default().
	Logger *slog.Logger
}

// Worker runs the handlers that [Handle] and [HandleBatch] register.
type Worker struct {
	client           *Client
	config           WorkerConfig
	tracer           trace.Tracer
	submitMiddleware []SubmitMiddleware
	problems         problems

	handlerWait, releaseWait time.Duration // See session.Config.

	draining, aborted context.Context
	drain, abort      context.CancelFunc
	stopped           chan struct{}
	err               error // Set before stopped is closed.

	mu       sync.Mutex
	started  bool
	handlers map[route]*handler // Constant once it has started.
	periodic []periodicJob      // The same.
}

// NewWorker returns a worker that uses the client's connection. For package wharftest, the client can be nil.
func NewWorker(client *Client, config WorkerConfig) *Worker {
	host, _ := os.Hostname()
	config.Name = cmp.Or(config.Name, fmt.Sprintf("%s-%d", host, os.Getpid()))
	config.Concurrency = cmp.Or(config.Concurrency, 1)
	config.DrainTimeout = cmp.Or(config.DrainTimeout, defaultDrainTimeout)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	w := &Worker{client: client, config: config, tracer: newTracer(nil), stopped: make(chan struct{}), handlers: map[route]*handler{}}
	w.handlerWait, w.releaseWait = handlerWait, releaseWait
	w.problems.seen = map[[2]string]bool{}
	if client != nil {
		w.tracer, w.submitMiddleware = client.tracer, client.config.Middleware
	}
	w.draining, w.drain = context.WithCancel(context.Background())
	w.aborted, w.abort = context.WithCancel(context.Background())
	return w
}

// Run works until ctx ends, [Worker.Stop] is called, or an operator drains the worker. It then finishes the running
// jobs, releases the prefetched ones, and returns nil. Handlers inherit the values of ctx, but not its cancellation.
//
// It waits for a cluster that is down and for missing queues. Once it has connected, it also waits out a proxy's errors
// and the expiry of the token in its TokenFile. It returns an error if it cannot continue, as with a revoked token, and
// [ErrStopped] if it had to cancel handlers. A worker runs only once.
func (w *Worker) Run(ctx context.Context) error {
	w.mu.Lock()
	again := w.started
	w.started = true
	w.mu.Unlock()
	if again {
		return fault.Invalid("a worker runs only once; create another")
	}
	defer close(w.stopped)
	if w.err = w.check(); w.err == nil && ctx.Err() == nil && w.draining.Err() == nil {
		defer context.AfterFunc(ctx, w.drain)()
		w.err = w.work(trace.ContextWithSpanContext(ctx, trace.SpanContext{}))
	}
	return w.err
}

// Stop drains the worker, and returns what [Worker.Run] returns. The end of ctx has the effect of DrainTimeout, so do not
// pass a context that a signal has already ended. Do not call Stop from a handler, for which it would wait.
func (w *Worker) Stop(ctx context.Context) error {
	w.drain()
	w.mu.Lock()
	started := w.started
	w.mu.Unlock()
	if !started {
		return nil
	}
	defer context.AfterFunc(ctx, w.abort)()
	<-w.stopped
	return w.err
}

// work runs the sessions and serves the probes.
func (w *Worker) work(ctx context.Context) error {
	application, err := w.application()
	if err != nil {
		return err
	}
	sessions := w.sessions(application)
	if w.config.Probes != "" {
		stop, err := w.serveProbes(sessions)
		if err != nil {
			return err
		}
		defer stop()
	}
	return w.runSessions(ctx, sessions)
}

func (w *Worker) runSessions(ctx context.Context, configs []session.Config) (err error) {
	results := make(chan error)
	for _, config := range configs {
		go func() {
			ended, err := session.Run(ctx, config)
			if !ended || err != nil {
				w.drain()
			}
			results <- err
		}()
	}
	draining := w.draining.Done()
	var timeout <-chan time.Time
	for running := len(configs); running > 0; {
		select {
		case result := <-results:
			running, err = running-1, cmp.Or(err, result)
		case <-draining:
			draining, timeout = nil, time.After(w.config.DrainTimeout)
		case <-timeout:
			w.abort()
		}
	}
	return err
}
