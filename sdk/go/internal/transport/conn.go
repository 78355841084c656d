// Package transport is a gRPC connection to a whole cluster, as docs/reference/client-protocol.md specifies it.
//
// A call goes to the current node. If there is none, a search asks the configured addresses (seeds) for their
// status. Responses name the leader, which is checked in the background and then becomes the current node. Each
// connection (link) times out those of its streams that make no progress. After a failed stream, the retry starts
// another search. The link is replaced, unless it may still work and a new one would lead to the same node.
package transport

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/fault"
)

// ErrClosed ends the calls of a closed connection.
var ErrClosed = fault.New(codes.Canceled, fault.Closed, "the client is closed")

// Conn implements grpc.ClientConnInterface with failover. It connects on first use.
type Conn struct {
	config     Config
	seeds      []string
	ctx        context.Context // Ends with Close.
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
	accepted   atomic.Bool // A call has had a response other than an error.

	mu         sync.Mutex // Also guards the links.
	identity   *identity
	reloadedAt time.Time
	links      map[string]*link
	current    *link
	doubted    *link // Was current until a caller gave up on it. The next search asks it first.
	cursor     int   // The seed at which the next search starts.
	search     *search
	dials      map[string]int           // Connections so far, by host name.
	handshakes map[string]time.Duration // The limit for each address whose latest handshake has timed out.
	cluster    string
	hint       hint
}

// New validates the configuration, and reads its files.
func New(config Config) (*Conn, error) {
	c := &Conn{config: config, links: map[string]*link{}, dials: map[string]int{}, handshakes: map[string]time.Duration{}}
	var err error
	if c.seeds, err = config.seeds(); err != nil {
		return nil, err
	}
	if c.identity, err = loadIdentity(&config, nil); err != nil {
		return nil, err
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

// Close ends all calls, and waits for the connection's goroutines.
func (c *Conn) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.goroutines.Wait()
}

// Seeds returns the configured addresses.
func (c *Conn) Seeds() []string { return slices.Clone(c.seeds) }

// Timeout returns the default time limit for a request of this size, including its retries.
func (c *Conn) Timeout(bytes int) time.Duration { return c.config.Timeout + transferTime(bytes) }

// Limit applies the default time limit, unless ctx has a deadline.
func (c *Conn) Limit(ctx context.Context, bytes int) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.Timeout(bytes))
}

// withNode waits for a current node, and calls use with mu held.
func (c *Conn) withNode(ctx context.Context, use func(*link)) error {
	for ctx.Err() == nil {
		c.mu.Lock()
		if c.ctx.Err() != nil {
			c.mu.Unlock()
			return ErrClosed
		}
		if time.Since(c.reloadedAt) > reloadInterval {
			c.reload()
		}
		c.follow()
		if c.current != nil {
			use(c.current)
			c.mu.Unlock()
			return nil
		}
		s := c.startSearch()
		c.mu.Unlock()
		select {
		case <-s.done:
			if s.err != nil {
				return s.err
			}
		case <-ctx.Done():
		}
	}
	return Interrupted(ctx, false)
}

// linkTo returns the main link to an address. The caller holds mu.
func (c *Conn) linkTo(addr string) *link {
	if c.links[addr] == nil {
		c.links[addr] = c.newLink(addr, cmp.Or(c.handshakes[addr], connectLimit))
	}
	return c.links[addr]
}

// adopt makes a node current. The caller holds mu.
func (c *Conn) adopt(l *link) {
	for _, old := range []*link{c.current, c.doubted} {
		if old != nil && old != l && old.hinted {
			old.retire()
		}
	}
	c.current, c.doubted = l, nil
	c.endSearch(nil)
}

// leave gives up on a link, so that the next call tries another node first. The caller holds mu.
func (c *Conn) leave(l *link) {
	c.passOver(l)
	l.retire()
}

// passOver makes the next call try another node first, because this one cannot serve it now. The link is replaced only
// if its address can lead to another node. The caller holds mu.
func (c *Conn) passOver(l *link) {
	if l == c.current {
		c.current, c.cursor = nil, slices.Index(c.seeds, l.addr)+1
	}
	if !l.direct {
		l.retire()
	}
}

// Interrupted returns the error for a request whose context has ended.
func Interrupted(ctx context.Context, sent bool) *fault.Error {
	e := fault.New(codes.Canceled, "", "the call was cancelled")
	e.Cause = ctx.Err()
	if e.Cause == context.DeadlineExceeded || context.Cause(ctx) == context.DeadlineExceeded {
		e = fault.New(codes.DeadlineExceeded, fault.Deadline, "the call did not finish in time")
		e.Cause = context.DeadlineExceeded
	}
	e.OutcomeUnknown = sent
	return e
}
