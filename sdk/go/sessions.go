package wharf

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/session"
	"wharf.example/wharf/wharfv1"
)

// maxPairs is the number of pairs of a queue and a kind in one session.
const maxPairs = 64

func (w *Worker) check() error {
	c := w.config
	if w.client == nil || len(w.handlers) == 0 {
		return fault.Invalid("a worker needs a client and at least one handler")
	}
	if c.MaxInFlightBytes < 0 || c.JobTimeout < 0 || c.DrainTimeout < 0 {
		return fault.Invalid("MaxInFlightBytes, JobTimeout and DrainTimeout must not be negative")
	}
	counts := func(option string, value int) error {
		_, err := inRange(option, value, 0, session.MaxCredit)
		return err
	}
	errs := []error{counts("Concurrency", c.Concurrency), counts("MaxInFlight", c.MaxInFlight)}
	for _, h := range w.handlers {
		if others := w.handlers[route{queue: h.queue}]; others != nil && others != h && (h.batch != nil || others.batch != nil) {
			return fault.Invalid("queue %q has a batch handler and another handler, so the arguments of each need a Kind method", h.queue)
		}
		if h.batch == nil {
			continue
		}
		if len(c.Middleware) > 0 && c.BatchMiddleware == nil {
			return fault.Invalid("Middleware does not apply to the batch handler of queue %q; set BatchMiddleware, if only to an empty slice", h.queue)
		}
		errs = append(errs, counts("a batch's Size", h.batch.Size), counts("a batch's Concurrency", h.batch.Concurrency))
	}
	return errors.Join(errs...)
}

// sessions returns one for each batch handler, and one for all other handlers.
func (w *Worker) sessions(application *wharfv1.Application) (configs []session.Config) {
	c := w.config
	base := session.Config{
		Conn: w.client.conn, Logger: c.Logger, Name: c.Name, Labels: c.Labels, Handler: w.execute, Pauses: &session.Pauses{},
		Timeout: c.JobTimeout, MaxInFlightBytes: c.MaxInFlightBytes, StopWhenEnded: c.StopWhenEnded,
		Application: application, Noticed: &sync.Map{},
		Welcomed: &atomic.Bool{}, Drain: w.draining.Done(), Abort: w.aborted.Done(),
		HandlerWait: w.handlerWait, ReleaseWait: w.releaseWait,
	}
	kinds, batched := map[string][]string{}, map[string]bool{}
	for _, h := range w.handlers {
		if h.batch == nil {
			kinds[h.queue] = append(kinds[h.queue], h.kind)
			continue
		}
		config := base
		config.Status = &session.Status{}
		config.Subscriptions = subscriptions(map[string][]string{h.queue: {h.kind}}, nil)
		config.Slots, config.BatchSize, config.BatchWait = h.batch.Concurrency, h.batch.Size, h.batch.Wait
		configs, batched[h.queue] = append(configs, config), true
	}
	if len(kinds) > 0 {
		base.Status = &session.Status{}
		base.Subscriptions, base.Slots, base.MaxInFlight = subscriptions(kinds, batched), c.Concurrency, c.MaxInFlight
		configs = append(configs, base)
	}
	return configs
}

// subscriptions lists the kinds of each queue. If there are too many, it takes all jobs from the queues that have the
// most, except from those that it shares with a batch handler.
func subscriptions(kinds map[string][]string, batched map[string]bool) (all []*wharfv1.QueueKinds) {
	pairs := 0
	for _, queue := range slices.Sorted(maps.Keys(kinds)) {
		s := &wharfv1.QueueKinds{Queue: queue}
		if !slices.Contains(kinds[queue], "") {
			s.Kinds = slices.Sorted(slices.Values(kinds[queue]))
		}
		all, pairs = append(all, s), pairs+max(len(s.Kinds), 1)
	}
	for _, s := range slices.SortedStableFunc(slices.Values(all), func(a, b *wharfv1.QueueKinds) int { return len(b.Kinds) - len(a.Kinds) }) {
		if pairs > maxPairs && len(s.Kinds) > 1 && !batched[s.Queue] {
			pairs, s.Kinds = pairs-len(s.Kinds)+1, nil
		}
	}
	return all
}
