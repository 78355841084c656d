package transport

import (
	"time"

	"google.golang.org/grpc/metadata"

	"wharf.example/wharf/internal/fault"
)

const (
	leaderKey  = "wharf-leader"
	clusterKey = "wharf-cluster"

	firstHintPause   = time.Second
	longestHintPause = 30 * time.Second
)

// hint is the address that a node last named as the leader's. All functions in this file need Conn.mu.
type hint struct {
	addr     string
	checking bool
	pause    time.Duration
	retryAt  time.Time
}

// learn reads a response's metadata. Only the seeds say which cluster this is.
func (c *Conn) learn(l *link, md metadata.MD) {
	cluster, leader := md[clusterKey], md[leaderKey]
	if len(cluster) == 0 {
		return
	}
	if !l.hinted {
		c.cluster = cluster[0]
	}
	if cluster[0] == c.cluster && len(leader) > 0 {
		c.setHint(leader[0])
	}
}

func (c *Conn) setHint(addr string) {
	if c.config.FollowLeader && addr != c.hint.addr && addressPattern.MatchString(addr) && !c.config.exposesToken(addr) {
		c.hint = hint{addr: addr}
		c.follow()
	}
}

// follow checks the hint in the background, if that is due, and adopts the node once it has answered.
func (c *Conn) follow() {
	h := &c.hint
	if h.addr == "" || c.cluster == "" || c.atLeader() || h.checking || time.Now().Before(h.retryAt) || c.ctx.Err() != nil {
		return
	}
	h.checking = true
	l := c.linkTo(h.addr)
	l.probe(func(a answer) {
		// A node of another cluster rejects the cluster's id before it asks for credentials.
		ours := l.trusted || a.status.ClusterId == c.cluster || fault.Is(a.err, "UNAUTHENTICATED", "DENIED")
		if h.addr == l.addr && ours && a.serves() && !l.retired {
			*h, l.trusted = hint{addr: l.addr}, true
			c.adopt(l)
		} else if h.addr == l.addr {
			pause := min(max(2*h.pause, firstHintPause), longestHintPause)
			*h = hint{addr: l.addr, pause: pause, retryAt: time.Now().Add(pause)}
		}
		if !l.trusted {
			l.retire()
		}
	})
}

func (c *Conn) atLeader() bool { return c.current != nil && c.current.addr == c.hint.addr }

// superseded reports whether another node leads, and has answered.
func (c *Conn) superseded(l *link) bool {
	c.follow()
	return c.atLeader() && c.current.addr != l.addr
}

// askOthers looks for a new leader while a response from l is overdue. A leader that is only slow is named again.
func (c *Conn) askOthers(l *link) {
	for _, addr := range c.seeds {
		if c.config.FollowLeader && addr != l.addr {
			c.linkTo(addr).probe(nil)
		}
	}
}
