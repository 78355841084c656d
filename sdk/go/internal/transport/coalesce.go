package transport

import (
	"context"
	"slices"
	"sync"
	"time"

	"wharf.example/wharf/internal/fault"
)

// maxRequests is how many requests a Coalescer has in flight. Further items wait, and share the next one.
const maxRequests = 4

// Coalescer sends the idempotent items of concurrent callers in shared requests. A lone item is never delayed.
// Each caller has its own deadline and retries, and is not affected by another's invalid item.
type Coalescer[In, Out any] struct {
	Conn *Conn
	// Send makes one attempt, which ends with ctx. Unless it fails as a whole, it returns a result for each item.
	Send func(ctx context.Context, patience time.Duration, items []In) ([]Result[Out], error)

	mu      sync.Mutex
	waiting []*request[In, Out]
	senders int
}

// Result is the outcome of one item.
type Result[Out any] struct {
	Value Out
	Err   error
}

// Weight is an item's share of the limits of a request.
type Weight struct{ Items, Bytes int }

// Add includes another item, unless the request is too full for it. The first item always fits.
func (w *Weight) Add(item Weight) bool {
	fits := w.Items == 0 || w.Items+item.Items <= MaxItems && w.Bytes+item.Bytes <= BatchBytes
	if fits {
		w.Items, w.Bytes = w.Items+item.Items, w.Bytes+item.Bytes
	}
	return fits
}

type request[In, Out any] struct {
	members  []*member[In, Out] // Those whose callers still wait.
	weight   Weight
	patience time.Duration
	cancel   context.CancelFunc // Set once it is sent.
	done     chan struct{}
}

type member[In, Out any] struct {
	item In
	Result[Out]
	shared bool // Err belongs to a request that had other items too.
}

// Do sends one item, and retries it until ctx ends.
func (c *Coalescer[In, Out]) Do(ctx context.Context, item In, weight Weight) (out Out, err error) {
	err = c.Conn.retry(ctx, idempotent, func(patience time.Duration) error {
		// While no node is reachable, the item is known not to have been sent.
		if err := c.Conn.withNode(ctx, func(*link) {}); err != nil {
			return err
		}
		m := &member[In, Out]{item: item}
		r := c.join(m, weight, patience)
		if r == nil {
			err := c.sendAlone(ctx, patience, m)
			out = m.Value
			return err
		}
		select {
		case <-r.done:
		case <-ctx.Done():
			return Interrupted(ctx, c.leave(r, m))
		}
		if m.shared && !c.Conn.Retryable(fault.From(m.Err)) && !fault.From(m.Err).OutcomeUnknown {
			c.send(ctx, patience, m)
		}
		out = m.Value
		return m.Err
	})
	return out, err
}

// sendAlone sends an item on its caller's goroutine, which saves waking another thread. As for a shared request, the
// node sees neither the caller's deadline nor its metadata.
func (c *Coalescer[In, Out]) sendAlone(caller context.Context, patience time.Duration, m *member[In, Out]) error {
	defer c.handOver()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer context.AfterFunc(caller, cancel)()
	if c.send(ctx, patience, m); m.Err != nil && caller.Err() != nil {
		return Interrupted(caller, true)
	}
	return m.Err
}

// handOver ends a caller's turn as a sender.
func (c *Coalescer[In, Out]) handOver() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.waiting) > 0 {
		go c.drain()
	} else {
		c.senders--
	}
}

// join adds an item to the next request. If no request is in flight, it returns nil, and the caller must call sendAlone.
func (c *Coalescer[In, Out]) join(m *member[In, Out], weight Weight, patience time.Duration) *request[In, Out] {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.senders == 0 {
		c.senders++
		return nil
	}
	if n := len(c.waiting); n == 0 || !c.waiting[n-1].weight.Add(weight) {
		c.waiting = append(c.waiting, &request[In, Out]{weight: weight, done: make(chan struct{})})
		if c.senders < maxRequests {
			c.senders++
			go c.drain()
		}
	}
	r := c.waiting[len(c.waiting)-1]
	r.members, r.patience = append(r.members, m), max(r.patience, patience)
	return r
}

// leave withdraws an item, and reports whether it was sent. The last caller to leave cancels the request.
func (c *Coalescer[In, Out]) leave(r *request[In, Out], m *member[In, Out]) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	r.members = slices.DeleteFunc(r.members, func(other *member[In, Out]) bool { return other == m })
	if r.cancel != nil && len(r.members) == 0 {
		r.cancel()
	}
	return r.cancel != nil
}

func (c *Coalescer[In, Out]) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.waiting) > 0 {
		r := c.waiting[0]
		ctx, cancel := context.WithCancel(context.Background())
		c.waiting, r.cancel = slices.Delete(c.waiting, 0, 1), cancel
		members := slices.Clone(r.members)
		c.mu.Unlock()
		if len(members) > 0 {
			c.send(ctx, r.patience, members...)
		}
		cancel()
		close(r.done)
		c.mu.Lock()
	}
	c.senders--
}

func (c *Coalescer[In, Out]) send(ctx context.Context, patience time.Duration, members ...*member[In, Out]) {
	items := make([]In, len(members))
	for i, m := range members {
		items[i] = m.item
	}
	results, err := c.Send(ctx, patience, items)
	for i, m := range members {
		if err != nil {
			m.Err, m.shared = err, len(members) > 1
		} else {
			m.Result = results[i]
		}
	}
}
