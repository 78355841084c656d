package session

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// backlog returns a session that has finished the leases 1 to count, while lease 0 is still running.
func backlog(count, size int, length time.Duration) *session {
	s := &session{leases: map[uint64]*lease{}, now: time.Unix(0, 0)}
	s.attached, s.stream = true, &stream{requests: make(chan *wharfv1.WorkRequest, maxQueuedRequests)}
	result := make([]byte, size)
	for fence := range uint64(count + 1) {
		s.add(&wharfv1.Delivery{Fence: fence, Package: &wharfv1.Package{}, Lease: durationpb.New(length)}, s.now)
		if fence > 0 {
			s.settle(s.leases[fence], attempt.Outcome{Done: &wharfv1.Completion{Result: result}})
		}
	}
	return s
}

func fencesOf(request *wharfv1.WorkRequest) (fences []uint64) {
	for _, item := range request.GetDone().GetCompletions() {
		fences = append(fences, item.Fence)
	}
	for _, item := range request.GetExtend().GetExtensions() {
		fences = append(fences, item.Fence)
	}
	return fences
}

func TestABacklogFillsASimulatedLinkAndKeepsEveryLease(t *testing.T) {
	const step, roundTrip = 50 * time.Millisecond, 300 * time.Millisecond
	for _, c := range []struct {
		rate, size    int
		lease, within time.Duration
	}{
		{125_000, 40_000, 5 * time.Second, 50 * time.Second},
		{125_000, 250_000, 5 * time.Second, 250 * time.Second},
		{125_000, 40_000, 30 * time.Second, 34 * time.Second},
		{1e9, 40_000, 30 * time.Second, 2 * time.Second},
		{1e9, 40_000, time.Second, 5 * time.Second},
	} {
		s := backlog(100, c.size, c.lease)
		start := s.now
		var freeAt time.Duration
		renewedAt, outcomes := map[uint64]time.Duration{}, map[time.Duration][]uint64{}
		for now := time.Duration(0); len(s.leases) > 1; now += step {
			s.now = start.Add(now)
			for _, fence := range outcomes[now] {
				renewedAt[fence] = now
				s.answer(fence, nil)
			}
			for fence := range uint64(101) {
				if l := s.leases[fence]; l != nil {
					if s.due = append(s.due, l); now-renewedAt[fence] >= c.lease || now > c.within {
						t.Fatalf("%v: at %v, lease %d is unsettled and was last extended at %v", c, now, fence, renewedAt[fence])
					}
				}
			}
			s.flush()
			for range len(s.stream.requests) {
				request := <-s.stream.requests
				freeAt = max(freeAt, now) + time.Duration(proto.Size(request))*time.Second/time.Duration(c.rate)
				at := (freeAt + roundTrip).Round(step)
				outcomes[at] = append(outcomes[at], fencesOf(request)...)
			}
		}
	}
}

func TestLostLeasesAndStreamsLeaveTheWindow(t *testing.T) {
	s := backlog(3, 200_000, time.Minute)
	sends(t, s, "[][1]")
	s.revoke(2, "cancelled")
	s.answer(1, nil)
	sends(t, s, "[3]")
	s.resume(nil)
	sends(t, s, "[3]")
}

// sends checks the fences of each request that a flush writes.
func sends(t *testing.T, s *session, want string) {
	t.Helper()
	s.flush()
	var requests []*wharfv1.WorkRequest
	for range len(s.stream.requests) {
		requests = append(requests, <-s.stream.requests)
	}
	got := ""
	for _, request := range mergeDone(requests) {
		got += fmt.Sprint(fencesOf(request))
	}
	if got != want {
		t.Fatalf("sent %s, want %s", got, want)
	}
}

func TestResultsThatMayBeLateAreAnnouncedEverySecond(t *testing.T) {
	s := backlog(2, 200_000, time.Minute)
	sends(t, s, "[][1]")
	sends(t, s, "")
	s.now = s.now.Add(time.Second)
	sends(t, s, "[]")
	s.now = s.now.Add(time.Second)
	s.answer(1, nil)
	sends(t, s, "[][2]")
	s.now = s.now.Add(time.Second)
	s.answer(2, nil)
	sends(t, s, "")
	s.uploads++
	sends(t, s, "[]")
}

func TestDuringABacklogOnlyTheOldestLeasesStart(t *testing.T) {
	// The concurrency is 4. Leases 1 to 4 have finished, and 5 to 8 are prefetched.
	for _, c := range []struct {
		slots, batch, size, uploads int
		drain                       bool
		started                     []int // Before each outcome.
	}{
		{4, 0, 1, 0, false, []int{4}},
		{4, 0, 1, 4, false, []int{4}},
		{4, 0, 1, 5, false, []int{0, 1}},
		{4, 0, 200_000, 0, false, []int{0, 1, 2, 4}},
		{2, 2, 200_000, 0, false, []int{0, 0, 2, 4}},
		{2, 2, 200_000, 0, true, []int{0, 0, 2, 4}},
	} {
		s := backlog(4, c.size, time.Minute)
		s.revoke(0, "cancelled")
		s.Config = Config{Slots: c.slots, BatchSize: c.batch, Pauses: &Pauses{}}
		s.Handler = func(_ context.Context, jobs []attempt.Job) []attempt.Outcome {
			return make([]attempt.Outcome, len(jobs))
		}
		s.ctx, s.credit, s.calls = t.Context(), newCredit(s.Config), map[*call]struct{}{}
		s.waiting, s.contactAt, s.uploads = nil, s.now, c.uploads
		for fence := uint64(5); fence <= 8; fence++ {
			s.add(&wharfv1.Delivery{Fence: fence, Package: &wharfv1.Package{}, Lease: durationpb.New(time.Minute)}, s.now)
		}
		if c.drain {
			s.drain()
		}
		for i, want := range c.started {
			if s.advance(); len(s.calls)*max(c.batch, 1) != want {
				t.Fatalf("%+v: %d calls after %d outcomes", c, len(s.calls), i)
			}
			s.now = s.now.Add(2 * time.Second)
			s.contactAt = s.now
			s.answer(uint64(i+1), nil)
		}
	}
}

func TestRefusedResultsDoNotKeepOtherPackagesFromStarting(t *testing.T) {
	s := backlog(8, 200_000, time.Minute)
	s.revoke(0, "cancelled")
	s.credit, s.Logger = newCredit(Config{Slots: 4}), slog.New(slog.DiscardHandler)
	s.warnedAt = map[string]time.Time{}
	for fence := uint64(1); fence <= 2; fence++ {
		s.flush()
		s.now = s.now.Add(2 * time.Second)
		s.answer(fence, fault.From(status.Error(codes.ResourceExhausted, "quota exceeded")))
		if got := s.startLimit(); got != fence+4 {
			t.Fatalf("the limit is %d after %d refusals", got, fence)
		}
	}
}
