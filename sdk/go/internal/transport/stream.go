package transport

import (
	"context"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/fault"
)

// Duplex describes a bidirectional stream.
var Duplex = grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// Call describes one attempt at an RPC.
type Call struct {
	Method  string
	Desc    grpc.StreamDesc
	Options []grpc.CallOption
	// Patience is how long the link may make no progress while a response is due. With 0, the node only has to be alive.
	Patience time.Duration
	// Paired means that each request of a stream has one response. Otherwise any response answers all requests.
	Paired bool

	waits bool // The server may take any time, so a caller that gives up casts no doubt on it.
	probe bool
}

// Stream is one attempt on one link. Its errors are io.EOF or *fault.Error. It ends with its context, or with an error.
type Stream struct {
	grpc.ClientStream
	link    *link
	call    Call
	caller  context.Context
	ctx     context.Context
	cancel  context.CancelCauseFunc
	unwatch func() bool // Saves the goroutine that would unregister the stream when its context ends.
	learned bool

	// Guarded by Conn.mu.
	unanswered int
	due        bool
	largest    int // Bytes in the largest unanswered request.
	stalled    time.Duration
}

// Open starts a stream to the current node. After an error, nothing was sent.
func (c *Conn) Open(ctx context.Context, call Call) (s *Stream, err error) {
	if err := c.withNode(ctx, func(l *link) { s = l.withCapacity(call.Method).reserve(ctx, call) }); err != nil {
		return nil, err
	}
	return s, s.start()
}

// reserve registers a stream. The caller holds mu.
func (l *link) reserve(ctx context.Context, call Call) *Stream {
	s := &Stream{link: l, call: call, caller: ctx}
	md, _ := metadata.FromOutgoingContext(ctx)
	md = md.Copy()
	md.Delete("authorization") // The context can have a token for another service.
	if l.main.trusted && l.identity.token != "" {
		md.Set("authorization", "Bearer "+l.identity.token)
	}
	if l.hinted {
		md.Set(clusterKey, l.conn.cluster)
	}
	s.ctx, s.cancel = context.WithCancelCause(metadata.NewOutgoingContext(ctx, md))
	l.streams[s] = struct{}{}
	l.notify()
	s.unwatch = context.AfterFunc(s.ctx, func() {
		l.conn.mu.Lock()
		defer l.conn.mu.Unlock()
		s.unregister()
	})
	return s
}

// unregister needs mu. If the caller has given up on a response, the node may be holding calls for lack of a leader.
func (s *Stream) unregister() {
	l, c := s.link, s.link.conn
	if _, open := l.streams[s]; open && s.unanswered > 0 && !s.call.waits && s.caller.Err() != nil && c.current == l.main {
		c.current, c.doubted = nil, l.main
	}
	delete(l.streams, s)
	s.unwatch()
}

func (s *Stream) start() error {
	err := s.link.err
	if err == nil {
		s.ClientStream, err = s.link.channel.NewStream(s.ctx, &s.call.Desc, s.call.Method, s.call.Options...)
	}
	if err == nil {
		return nil
	}
	e := s.fail(err)
	if e.OutcomeUnknown = false; e.Code == codes.Unavailable {
		e.Reason = fault.Unreachable
	}
	return e
}

func (s *Stream) exchange(request, response any) error {
	defer s.cancel(nil)
	if err := s.SendMsg(request); err != nil && err != io.EOF {
		return err
	}
	return s.RecvMsg(response)
}

// SendMsg returns io.EOF if the stream has ended. RecvMsg then returns the cause.
func (s *Stream) SendMsg(request any) error {
	size := sizeOf(request)
	if size > MaxMessageBytes {
		return s.fail(fault.New(codes.InvalidArgument, fault.TooLarge, "the request has %d bytes; the limit is %d", size, MaxMessageBytes))
	}
	s.link.conn.mu.Lock()
	s.unanswered, s.due, s.largest = s.unanswered+1, s.call.Patience > 0, max(s.largest, size)
	s.link.conn.mu.Unlock()
	err := s.ClientStream.SendMsg(request)
	if err == nil || err == io.EOF {
		return err
	}
	return s.fail(err)
}

// RecvMsg waits for the next response.
func (s *Stream) RecvMsg(response any) error {
	err := s.ClientStream.RecvMsg(response)
	var md metadata.MD
	if err != nil {
		md = s.Trailer()
	} else if !s.learned {
		md, _ = s.Header()
		s.learned = true
		s.link.conn.accepted.Store(true)
	}
	c := s.link.conn
	c.mu.Lock()
	c.learn(s.link, md)
	if err == nil {
		if s.stalled, s.unanswered = 0, s.unanswered-1; s.unanswered == 0 || !s.call.Paired {
			s.unanswered, s.due, s.largest = 0, false, 0
		}
		if s.link.uploads { // The others have waited behind this one, and now lose its allowance.
			for other := range s.link.streams {
				other.stalled = 0
			}
		}
	}
	if err == io.EOF || err == nil && !s.call.Desc.ServerStreams {
		s.unregister()
		s.cancel(nil)
	}
	c.mu.Unlock()
	if err != nil && err != io.EOF {
		return s.fail(err)
	}
	return err
}

// fail ends the stream, and leaves its node if that or the link is at fault.
func (s *Stream) fail(err error) *fault.Error {
	l, c := s.link, s.link.conn
	e := s.explain(err)
	c.mu.Lock()
	defer c.mu.Unlock()
	s.unregister()
	s.cancel(e)
	switch {
	case e.Cause != nil || fault.Is(e, fault.VersionTooLow, "CREDENTIALS_CHANGED"):
	case e.Code == codes.Unauthenticated:
		if c.reload(); c.identity != l.identity {
			e = fault.New(codes.Unavailable, "CREDENTIALS_CHANGED", "%s", e.Message)
		}
	// A node holds calls during an election. If the link is broken instead, the other seeds serve until a probe shows that.
	case fault.Is(e, "NO_LEADER", "OUTCOME_UNKNOWN"), e.Code == codes.DeadlineExceeded && len(c.seeds) > 1:
		c.passOver(l.main)
	case e.Code == codes.Unavailable, e.Code == codes.DeadlineExceeded:
		c.leave(l.main)
	}
	if fault.FromProxy(e) {
		c.leave(l.main)
	}
	return fault.From(e)
}

// explain converts an error of gRPC, which reports HTTP statuses and encoding errors only as text.
func (s *Stream) explain(err error) *fault.Error {
	e := fault.From(err)
	// The node, and gRPC itself, can report the deadline just before the context does.
	if deadline, ok := s.caller.Deadline(); ok && e.Code == codes.DeadlineExceeded && time.Until(deadline) < Tick {
		<-s.caller.Done()
		return Interrupted(s.caller, true)
	}
	switch cause := context.Cause(s.ctx); {
	case e.Reason != "":
	case s.link.conn.ctx.Err() != nil:
		e = fault.From(ErrClosed)
		e.OutcomeUnknown = true
	case s.caller.Err() != nil:
		e = Interrupted(s.caller, true)
	case cause != nil:
		e = fault.From(cause)
		e.OutcomeUnknown = true
	case strings.Contains(e.Message, "server: 413"):
		e = fault.New(codes.InvalidArgument, fault.TooLarge, "%s: a proxy returned HTTP 413; raise its limit on the size of a request", s.link.addr)
	case strings.Contains(e.Message, "error while marshaling"):
		e = fault.Invalid("%s", e.Message)
	case e.Code == codes.Unimplemented && e.Message == "":
		e.Message = s.link.addr + " does not support " + s.call.Method + "; upgrade the cluster"
	default:
		e.Message = s.link.addr + ": " + e.Message
		if fault.HasCode(e, codes.Internal, codes.Canceled, codes.Unknown) { // A proxy or the node has reset the stream.
			e.Code = codes.Unavailable
		}
	}
	return e
}

// Status reports when part of a message last arrived on the stream's link, and whether another node now leads.
func (s *Stream) Status() (progressAt time.Time, superseded bool) {
	s.link.conn.mu.Lock()
	defer s.link.conn.mu.Unlock()
	return s.link.progressAt, s.link.conn.superseded(s.link)
}

// Redirect sends later calls to another node. The leader's address can be empty.
func (s *Stream) Redirect(leader string) {
	s.link.conn.mu.Lock()
	defer s.link.conn.mu.Unlock()
	s.link.conn.passOver(s.link.main)
	s.link.conn.setHint(leader)
}

func sizeOf(request any) int {
	message, _ := request.(proto.Message)
	return proto.Size(message)
}
