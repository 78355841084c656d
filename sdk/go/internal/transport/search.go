package transport

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

const (
	stagger  = 250 * time.Millisecond // After this long, a search asks the next address too.
	lastWait = time.Second            // Then it ends. Its probes continue, and the next search joins them.
	cooldown = 50 * time.Millisecond  // Limits the rate of failed searches, however many calls retry.
)

type search struct {
	done chan struct{}
	err  error
}

// answer is the outcome of a probe.
type answer struct {
	addr   string
	status *wharfv1.GetStatusResponse
	err    error
}

// serves reports whether calls should go to the node. If it rejects the client, each call reports why.
func (a answer) serves() bool {
	return a.status.GetLeader() != 0 || a.rejects() && !fault.FromProxy(a.err)
}

func (a answer) rejects() bool {
	return fault.HasCode(a.err, codes.Unauthenticated, codes.PermissionDenied, codes.Unimplemented)
}

// direct reports whether a new connection would reach the same node. The address of a balancer is advertised by none of
// its nodes, or by several.
func (a answer) direct() bool {
	var advertisers []uint64
	for _, member := range a.status.GetMembers() {
		if member.ClientAddr == a.addr {
			advertisers = append(advertisers, member.Node)
		}
	}
	return slices.Equal(advertisers, []uint64{a.status.GetNode()})
}

// probe asks the node for its status, unless that is in progress. The caller holds mu, and so does then.
func (l *link) probe(then func(answer)) {
	c := l.conn
	if then != nil {
		l.probers = append(l.probers, then)
	}
	if l.probing || c.ctx.Err() != nil {
		return
	}
	l.probing = true
	s := l.reserve(c.ctx, Call{Method: wharfv1.ClusterService_GetStatus_FullMethodName, Patience: basePatience, probe: true})
	c.goroutines.Go(func() {
		a := answer{addr: l.addr, status: &wharfv1.GetStatusResponse{}}
		if a.err = s.start(); a.err == nil {
			a.err = s.exchange(&wharfv1.GetStatusRequest{}, a.status)
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		l.main.direct = !l.hinted && a.direct()
		if !a.serves() {
			c.passOver(l.main)
		} else if c.current == nil && l.main.trusted && !l.main.retired {
			c.adopt(l.main)
		}
		probers := l.probers
		l.probing, l.probers = false, nil
		for _, then := range probers {
			then(a)
		}
	})
}

// startSearch returns the search in progress, or a new one. The caller holds mu.
func (c *Conn) startSearch() *search {
	if c.search == nil {
		s, addrs := &search{done: make(chan struct{})}, slices.Concat(c.seeds[c.cursor:], c.seeds[:c.cursor])
		if l := c.doubted; l != nil && !l.retired {
			addrs = slices.Insert(slices.DeleteFunc(addrs, func(addr string) bool { return addr == l.addr }), 0, l.addr)
		}
		c.search = s
		c.goroutines.Go(func() { c.conclude(s, addrs, c.ask(s, addrs)) })
	}
	return c.search
}

func (c *Conn) endSearch(err error) {
	if s := c.search; s != nil {
		c.search, s.err = nil, err
		close(s.done)
	}
}

// ask probes the addresses until one of the probes has adopted its node, which ends the search.
func (c *Conn) ask(s *search, addrs []string) (answers []answer) {
	arrivals := make(chan answer, len(addrs))
	for asked := 0; len(answers) < len(addrs); asked++ {
		wait := lastWait
		if asked < len(addrs) {
			wait = stagger
			c.mu.Lock()
			if c.search == s && c.ctx.Err() == nil {
				c.linkTo(addrs[asked]).probe(func(a answer) { arrivals <- a })
			}
			c.mu.Unlock()
		} else if slices.ContainsFunc(answers, answer.leaderless) {
			break
		}
		select {
		case a := <-arrivals:
			answers = append(answers, a)
		case <-time.After(wait):
			if asked >= len(addrs) {
				return answers
			}
		case <-s.done:
			return nil
		case <-c.ctx.Done():
			return nil
		}
	}
	select {
	case <-s.done:
	case <-time.After(cooldown):
	}
	return answers
}

func (a answer) leaderless() bool { return a.err == nil || fault.Is(a.err, "NO_LEADER") }

// conclude ends a search that has found no leader. A node that has answered holds calls until an election ends.
// Without one, calls go to a proxy that rejects the client, so that they report why, unless an address may still answer.
func (c *Conn) conclude(s *search, addrs []string, answers []answer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.search != s {
		return
	}
	if c.ctx.Err() != nil {
		c.endSearch(ErrClosed)
		return
	}
	rejects := func(a answer) bool { return a.rejects() && len(answers) == len(addrs) }
	for _, usable := range []func(answer) bool{answer.leaderless, rejects} {
		if i := slices.IndexFunc(answers, func(a answer) bool { return usable(a) && slices.Contains(c.seeds, a.addr) }); i >= 0 {
			c.adopt(c.linkTo(answers[i].addr))
			return
		}
	}
	err, tlsFailures := fault.New(codes.Unavailable, fault.Unreachable, "no node answers at %s", strings.Join(addrs, ", ")), 0
	for _, a := range answers {
		if a.err != nil {
			message := fault.From(a.err).Message
			err.Message += "; " + message
			if strings.Contains(message, "tls: ") { // gRPC reports the cause of a failed handshake only as text.
				tlsFailures++
			}
		}
	}
	// One node with a bad certificate is an outage, but all are a misconfiguration.
	if tlsFailures == len(addrs) {
		err.Reason, err.Message = fault.TLSFailed, fault.From(answers[0].err).Message
	}
	c.endSearch(err)
}
