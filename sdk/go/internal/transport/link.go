package transport

import (
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

const (
	// Tick is the interval of liveness and lease checks.
	Tick = 100 * time.Millisecond
	// SlowestRate is that of the slowest supported link, in bytes per second.
	SlowestRate = 100_000

	basePatience     = 3 * time.Second
	connectLimit     = 10 * time.Second // To open a socket, and at first also to finish the handshake.
	longestHandshake = 40 * time.Second
	overdue          = 500 * time.Millisecond // After this long without a due response, the other nodes are asked who leads.
	probeInterval    = 2 * time.Second        // For a link on which no response is due.
	maxStreams       = 90                     // HTTP/2 proxies allow at least 100.
	progressBytes    = 256                    // More than this in one tick is part of a message, not only HTTP/2 pings.
	maxResponseBytes = 24 << 20               // A package with the largest payload, result and inputs.
	windowBytes      = 8 << 20                // To adapt the flow control window, gRPC would follow every response with a ping.
)

func transferTime(bytes int) time.Duration { return time.Duration(bytes) * (time.Second / SlowestRate) }

// link is one HTTP/2 connection.
type link struct {
	conn      *Conn
	addr      string
	identity  *identity
	hinted    bool          // Not a seed, so every request names the expected cluster.
	handshake time.Duration // The time limit for connecting.
	channel   *grpc.ClientConn
	err       error // Why there is no channel.
	wake      chan struct{}
	received  atomic.Int64

	// Guarded by Conn.mu, which the methods other than monitor and dial need.
	main       *link   // Itself, unless it is one of another link's extras.
	extras     []*link // For the streams that do not fit, and for uploads.
	uploads    bool    // An extra that carries only completions. It stays open as long as its main link.
	streams    map[*Stream]struct{}
	trusted    bool // It may get the token.
	direct     bool // It is a seed, and its node alone advertises that address.
	retired    bool // It closes once its streams have ended.
	probing    bool
	probers    []func(answer)
	quiet      time.Duration
	progressAt time.Time
}

func (c *Conn) newLink(addr string, handshake time.Duration) *link {
	seed := slices.Contains(c.seeds, addr)
	l := &link{
		conn: c, addr: addr, identity: c.identity, hinted: !seed, trusted: seed, handshake: handshake,
		wake: make(chan struct{}, 1), streams: map[*Stream]struct{}{},
	}
	l.main = l
	l.channel, l.err = grpc.NewClient("passthrough:///"+addr,
		grpc.WithContextDialer(l.dial),
		grpc.WithTransportCredentials(c.identity.transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: handshake}),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithUserAgent("wharf-go"),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
	)
	if l.err == nil {
		c.goroutines.Go(l.monitor)
	}
	return l
}

// withCapacity returns a link to the same address that can take another stream. Large completions get their own,
// because lease extensions would wait behind them in the socket.
func (l *link) withCapacity(method string) *link {
	uploads := method == wharfv1.WorkerService_CompletePackage_FullMethodName
	if !uploads && len(l.streams) < maxStreams {
		return l
	}
	for _, extra := range l.extras {
		if extra.uploads == uploads && len(extra.streams) < maxStreams {
			return extra
		}
	}
	extra := l.conn.newLink(l.addr, l.handshake)
	extra.main, extra.uploads, l.extras = l, uploads, append(l.extras, extra)
	return extra
}

func (l *link) retire() {
	if l.retired {
		return
	}
	l.retired = true
	delete(l.conn.links, l.addr)
	if l.conn.current == l {
		l.conn.current = nil
	}
	l.notify()
	for _, extra := range l.extras {
		extra.notify()
	}
}

func (l *link) notify() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// monitor checks the streams while there are any, and finally closes the channel.
func (l *link) monitor() {
	defer l.channel.Close()
	c := l.conn
	for {
		c.mu.Lock()
		idle := len(l.streams) == 0
		if c.ctx.Err() != nil || idle && (l.retired || l.main.retired || l.main != l && !l.uploads) {
			l.main.extras = slices.DeleteFunc(l.main.extras, func(extra *link) bool { return extra == l })
			c.mu.Unlock()
			return
		}
		l.check()
		c.mu.Unlock()
		if idle {
			select {
			case <-l.wake:
			case <-c.ctx.Done():
			}
		}
		select {
		case <-time.After(Tick):
		case <-c.ctx.Done():
		}
	}
}

// check ends the streams that make no progress. It counts ticks instead of reading the clock, so that a pause of
// this process is not blamed on the node.
func (l *link) check() {
	progress := l.received.Swap(0) > progressBytes
	if l.quiet += Tick; progress {
		l.quiet, l.progressAt = 0, time.Now()
	}
	var upload time.Duration
	var stalled []*Stream
	unlimited := false
	for s := range l.streams {
		upload += transferTime(s.largest)
		unlimited = unlimited || s.call.Patience == 0
		if s.stalled += Tick; progress || !s.due {
			s.stalled = 0
		} else if s.stalled >= overdue {
			stalled = append(stalled, s)
		}
	}
	for _, s := range stalled {
		switch {
		case s.stalled > s.call.Patience+upload:
			l.timeOut(s)
		case s.call.probe:
		case l.conn.superseded(l) && s.stalled > transferTime(s.largest):
			s.cancel(fault.New(codes.Unavailable, "", "%s is silent, and another node leads", l.addr))
		case s.stalled%overdue == 0:
			l.conn.askOthers(l)
		}
	}
	if unlimited && l.quiet >= probeInterval {
		l.quiet = 0
		l.probe(nil)
	}
}

// timeOut ends a stream. A probe stands for those that have no limit of their own.
func (l *link) timeOut(s *Stream) {
	err := fault.New(codes.DeadlineExceeded, fault.Deadline, "%s did not respond for %v", l.addr, s.stalled)
	for other := range l.streams {
		if other == s || s.call.probe && other.call.Patience == 0 {
			other.cancel(err)
		}
	}
}
