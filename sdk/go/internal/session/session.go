// Package session implements one worker session, as docs/reference/worker-stream.md specifies it.
//
// One goroutine owns the session's state. The stream's reader, the handlers and the unary calls post functions to
// it. A delivery becomes a lease, waits for a free slot, runs in its own goroutine, and gets an outcome. After each
// burst of events the loop sends all due requests in batches. It forgets a lease once the cluster has confirmed its
// settlement, and keeps everything else across reconnects.
package session

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

const (
	// MaxCredit is the number of packages that a session can hold.
	MaxCredit = 1000

	warnInterval = 30 * time.Second
)

// ErrStopped cancels the handlers that a stopping worker no longer waits for.
var ErrStopped = errors.New("wharf: the worker was stopped before its jobs had finished")

// Config describes a session.
type Config struct {
	Conn          *transport.Conn
	Logger        *slog.Logger
	Name          string
	Labels        map[string]string
	Subscriptions []*wharfv1.QueueKinds
	Handler       attempt.Handler
	// Timeout is the deadline that Handler applies to itself, or 0.
	Timeout time.Duration
	// Slots is the number of calls of Handler that run at once.
	Slots int
	// BatchSize is 0 for a handler of single packages.
	BatchSize int
	BatchWait time.Duration
	// MaxInFlight is 0 to follow the speed of the handlers.
	MaxInFlight      int
	MaxInFlightBytes int
	StopWhenEnded    bool
	Pauses           *Pauses
	Status           *Status
	// Application is nil for a worker without declarations.
	Application *wharfv1.Application
	// Noticed has the messages of the notices that any session of the worker has logged.
	Noticed *sync.Map
	// Welcomed is set once any session of the worker has been accepted, which shows that its configuration is right.
	Welcomed *atomic.Bool
	// Drain and Abort are closed to stop the session, with or without waiting for its handlers.
	Drain, Abort <-chan struct{}
	// After Abort, the session waits HandlerWait for the interrupted handlers, and then ReleaseWait for the cluster to
	// confirm the releases.
	HandlerWait, ReleaseWait time.Duration
}

type session struct {
	Config
	id         string
	ctx        context.Context // Ends with the loop.
	events     chan func()
	goroutines sync.WaitGroup // Apart from handlers, which may hang.
	recorder   *recorder
	now        time.Time

	leases  map[uint64]*lease
	waiting []*lease   // Not started, in fence order.
	halves  [][]*lease // Parts of failed batches, which run again.
	due     []*lease   // May need a request.
	calls   map[*call]struct{}
	alarm   *time.Timer // For a partial batch.

	connection
	queues  queues
	credit  credit
	window  window
	uploads int // Completions in unary calls, apart from those that the cluster has refused for lack of capacity.

	draining  bool
	abortedAt time.Time
	fatal     error
	err       error
	warnedAt  map[string]time.Time
}

// Run returns once the session has drained or failed, and says whether its queues have ended. Handlers inherit the
// values of ctx, but not its cancellation.
func Run(ctx context.Context, config Config) (ended bool, err error) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	s := &session{
		Config: config, id: rand.Text(), ctx: ctx, events: make(chan func(), MaxCredit), recorder: newRecorder(config.Conn),
		now: time.Now(), leases: map[uint64]*lease{}, calls: map[*call]struct{}{}, alarm: time.NewTimer(0),
		queues: newQueues(), credit: newCredit(config), warnedAt: map[string]time.Time{},
	}
	s.loop()
	cancel()
	s.goroutines.Wait()
	if len(s.calls) > 0 {
		return false, fmt.Errorf("%w; handlers that ignore their context and are still running: %d", s.err, len(s.calls))
	}
	ended = s.StopWhenEnded && s.queues.allEnded(s.Subscriptions)
	s.Status.Connected.Store(ended)
	s.Status.stuckSince.Store(nil)
	return ended, s.err
}

func (s *session) loop() {
	ticker := time.NewTicker(transport.Tick)
	defer ticker.Stop()
	for !s.finished() {
		s.connect()
		event := func() {}
		select {
		case event = <-s.events:
		case <-s.alarm.C:
		case <-ticker.C:
			event = s.tick
		case <-s.Drain:
			s.Drain, event = nil, s.drain
		case <-s.Abort:
			s.Abort, event = nil, func() { s.abort(ErrStopped) }
		}
		s.readClock()
		event()
		for range len(s.events) {
			(<-s.events)()
		}
		s.readClock()
		s.advance()
		s.Status.Connected.Store(s.attached)
	}
}

// advance acts on a burst of events. The first flush shows whether their results have to wait.
func (s *session) advance() {
	if !s.abortedAt.IsZero() {
		s.releaseIdle()
	}
	s.releaseUnstartable()
	s.flush()
	if s.dispatch(); len(s.due) > 0 {
		s.flush()
	}
}

// post runs event in the loop, unless that has ended.
func (s *session) post(event func()) {
	select {
	case s.events <- event:
	case <-s.ctx.Done():
	}
}

func (s *session) tick() {
	s.checkConnection()
	s.checkQueues()
	s.checkCalls()
	s.checkSlots()
	s.checkCredit()
	for _, l := range s.leases {
		if s.attached && (l.outcome != nil || !s.now.Before(l.extendAt)) {
			s.due = append(s.due, l)
		}
		l.sendProgress()
	}
}

// drain takes no more packages. A batch handler still runs the batches that are filling.
func (s *session) drain() {
	if s.draining {
		return
	}
	s.draining = true
	s.releaseWaiting(len(s.waiting) - (s.Slots-len(s.calls))*s.BatchSize)
	s.hurry()
}

// abort interrupts the handlers. Each keeps its packages until it returns, so that no other worker overlaps it.
func (s *session) abort(cause error) {
	if s.err == nil && (s.fatal != nil || len(s.calls)+len(s.leases) > 0) {
		s.err = cause
	}
	s.draining, s.abortedAt = true, cmp.Or(s.abortedAt, s.now)
	for c := range s.calls {
		if c.interrupt(cause); s.fatal != nil {
			c.cancel(cause)
		}
	}
}

// releaseIdle gives back the packages that have neither an outcome nor a handler that the session still waits for.
func (s *session) releaseIdle() {
	s.waiting, s.halves = nil, nil
	for _, l := range s.leases {
		if _, runs := s.calls[l.call]; !runs || s.abortedFor(s.HandlerWait) {
			s.settle(l, attempt.Outcome{})
		}
	}
}

func (s *session) abortedFor(wait time.Duration) bool {
	return !s.abortedAt.IsZero() && s.now.Sub(s.abortedAt) > wait
}

func (s *session) finished() bool {
	switch {
	case s.abortedFor(s.HandlerWait + s.ReleaseWait):
		return true
	case !s.draining || len(s.calls) > 0 && !s.abortedFor(s.HandlerWait):
		return false
	case s.cutOff && len(s.leases) > 0: // The cluster requeues them.
		s.warn("cut off from the cluster; stopping with jobs that may run again", "jobs", len(s.leases))
		return true
	}
	return s.stream == nil && (s.fatal != nil || len(s.leases) == 0)
}

func (s *session) every(test func(*lease) bool) bool {
	for _, l := range s.leases {
		if !test(l) {
			return false
		}
	}
	return true
}

// warn logs a lasting problem, but not every time.
func (s *session) warn(message string, args ...any) {
	if s.now.Sub(s.warnedAt[message]) >= warnInterval {
		s.warnedAt[message] = s.now
		s.Logger.Warn(message, args...)
	}
}
