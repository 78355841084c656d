package transport

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"time"
)

// dial connects to one of a name's addresses. Each connection starts with another, because they can be different nodes.
// gRPC ends attempt when the handshake has ended or timed out.
func (l *link) dial(attempt context.Context, _ string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(attempt, connectLimit)
	defer cancel()
	host, port, err := net.SplitHostPort(l.addr)
	if err != nil {
		return nil, err
	}
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return nil, err
	}
	slices.Sort(ips)
	first := l.conn.nextDial(host) % len(ips)
	socket, err := dialAny(ctx, slices.Concat(ips[first:], ips[:first]), port)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(attempt, func() { l.handshakeEnded(attempt.Err() == context.DeadlineExceeded) })
	return countingConn{socket, &l.received}, nil
}

// handshakeEnded sets the limit for the address's next link. It doubles until a handshake fits.
func (l *link) handshakeEnded(timedOut bool) {
	l.conn.mu.Lock()
	defer l.conn.mu.Unlock()
	if timedOut {
		l.conn.handshakes[l.addr] = min(2*l.handshake, longestHandshake)
	} else {
		delete(l.conn.handshakes, l.addr)
	}
}

func (c *Conn) nextDial(host string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dials[host]++
	return c.dials[host] - 1
}

// dialAny returns the first connection that is accepted. A silent address delays the next only briefly.
func dialAny(ctx context.Context, ips []string, port string) (socket net.Conn, err error) {
	type result struct {
		socket net.Conn
		err    error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result)
	for started, ended := 0, 0; ended < started || socket == nil && started < len(ips); {
		if socket == nil && started < len(ips) {
			go func(ip string) {
				socket, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(ip, port))
				results <- result{socket, err}
			}(ips[started])
			started++
		}
		select {
		case r := <-results:
			ended++
			if socket == nil && r.err == nil {
				socket, err = r.socket, nil
				cancel()
			} else if socket == nil {
				err = errors.Join(err, r.err)
			} else if r.err == nil {
				r.socket.Close()
			}
		case <-time.After(stagger):
		}
	}
	return socket, err
}

// countingConn shows that part of a message has arrived, which gRPC does not.
type countingConn struct {
	net.Conn
	received *atomic.Int64
}

func (c countingConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	c.received.Add(int64(n))
	return n, err
}
