package session

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

const (
	pollInterval       = time.Second
	deniedPollInterval = 30 * time.Second
)

// queues tracks which of the session's queues exist and have work.
type queues struct {
	seen, missing, ended map[string]bool
	// Those that ended on the previous stream. If they are sealed, the cluster repeats that right after Welcome.
	expectedEnds map[string]bool
	outdated     bool // The subscription needs a new Hello.
	polling      bool
	pollAt       time.Time
}

func newQueues() queues {
	return queues{seen: map[string]bool{}, missing: map[string]bool{}, ended: map[string]bool{}}
}

// subscribe names the queues that exist. If none does, the Hello itself finds out when that changes.
func (q *queues) subscribe(hello *wharfv1.Hello, all []*wharfv1.QueueKinds) {
	existing := slices.DeleteFunc(slices.Clone(all), func(s *wharfv1.QueueKinds) bool { return q.missing[s.Queue] })
	if q.outdated = false; len(existing) == 0 {
		clear(q.missing)
		existing = all
	}
	hello.Subscriptions = existing
}

func (q *queues) welcome(all []*wharfv1.QueueKinds) {
	q.expectedEnds = maps.Clone(q.ended)
	for _, s := range all {
		if !q.missing[s.Queue] {
			q.seen[s.Queue] = true
			delete(q.ended, s.Queue)
		}
	}
}

// end handles EndOfWork. Only a new Hello shows whether the queue was sealed or deleted.
func (q *queues) end(queue string) {
	q.ended[queue], q.outdated = true, q.outdated || !q.expectedEnds[queue]
	delete(q.expectedEnds, queue)
}

func (q *queues) allEnded(all []*wharfv1.QueueKinds) bool {
	return !slices.ContainsFunc(all, func(s *wharfv1.QueueKinds) bool { return !q.ended[s.Queue] })
}

func (s *session) missing(queue string) {
	s.queues.missing[queue], s.queues.ended[queue] = true, s.queues.seen[queue]
	s.warn("waiting for the queue " + queue + " to be created")
	for _, l := range s.leases {
		if l.delivery.Package.Queue == queue {
			s.lose(l, "the queue was deleted")
		}
	}
}

func (s *session) checkQueues() {
	q := &s.queues
	switch {
	case s.StopWhenEnded && q.allEnded(s.Subscriptions):
		s.drain()
	case s.draining || !s.attached:
	case q.outdated:
		s.disconnect()
	case q.polling || s.now.Before(q.pollAt):
	case len(q.missing) > 0:
		s.poll(slices.Collect(maps.Keys(q.missing)), func(name string, _ *wharfv1.Queue) {
			delete(q.missing, name)
			q.outdated = true
		})
	case len(s.waiting) > 0 && s.now.Before(s.waiting[0].startBy) && s.now.Sub(s.waiting[0].arrivedAt) > pollInterval:
		// A partial batch must not keep a sealed queue from ending, or wait until max_run ends its leases.
		s.poll([]string{s.Subscriptions[0].Queue}, func(_ string, queue *wharfv1.Queue) {
			if limit := queue.GetSettings().GetMaxRun().AsDuration(); queue.GetSealed() || limit > 0 && limit <= s.BatchWait {
				s.hurry()
			}
		})
	}
}

// poll calls found for each queue that may exist. Without the permission to read it, found gets nil.
func (s *session) poll(names []string, found func(name string, queue *wharfv1.Queue)) {
	s.queues.polling = true
	s.goroutines.Go(func() {
		interval := pollInterval
		for _, name := range names {
			response, err := wharfv1.NewQueueServiceClient(s.Conn).GetQueue(s.ctx, &wharfv1.GetQueueRequest{Name: name})
			if fault.HasCode(err, codes.PermissionDenied) {
				interval, err = deniedPollInterval, nil
			}
			if err == nil {
				s.post(func() { found(name, response.GetQueue()) })
			}
		}
		s.post(func() { s.queues.polling, s.queues.pollAt = false, s.now.Add(interval) })
	})
}
