package session

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"wharf.example/wharf/internal/attempt"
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
	sends := func(want uint64) {
		t.Helper()
		if s.flush(); len(s.stream.requests) != 1 {
			t.Fatalf("sent %d requests, want 1", len(s.stream.requests))
		}
		if got := fencesOf(<-s.stream.requests); len(got) != 1 || got[0] != want {
			t.Fatalf("completed %v, want %d", got, want)
		}
	}
	sends(1)
	s.revoke(2, "cancelled")
	s.answer(1, nil)
	sends(3)
	s.resume(nil)
	sends(3)
}
