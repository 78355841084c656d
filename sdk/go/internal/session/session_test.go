package session

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

func TestAfterAPauseOnlyANewOutcomeLetsAPackageStart(t *testing.T) {
	s := &session{now: time.Now().Add(-time.Minute), leases: map[uint64]*lease{}}
	s.stream, s.attached = &stream{requests: make(chan *wharfv1.WorkRequest, 9)}, true
	s.add(&wharfv1.Delivery{Fence: 1, Package: &wharfv1.Package{}}, s.now)
	l := s.leases[1]
	l.outstanding, l.sentAt = extend, s.now
	s.readClock()
	extended := &wharfv1.WorkResponse{Response: &wharfv1.WorkResponse_Settled{Settled: &wharfv1.Settled{Outcomes: []*wharfv1.Outcome{{Fence: 1}}}}}
	if s.receive(extended); s.mayStart(l) {
		t.Fatal("a response from before the pause has confirmed the lease")
	}
	s.flush()
	if s.receive(extended); !s.mayStart(l) {
		t.Fatal("the new extension has not confirmed the lease")
	}
}

func TestTheCreditFollowsTheHandlers(t *testing.T) {
	c := newCredit(Config{Slots: 4})
	for _, phase := range []struct {
		busy            time.Duration
		lowest, highest int
	}{{0, MaxCredit, MaxCredit}, {10 * time.Millisecond, 22, 88}, {time.Minute, 5, 9}} {
		for range 200 {
			c.record(phase.busy, time.Time{})
			c.adjust()
		}
		if c.value < phase.lowest || c.value > phase.highest {
			t.Errorf("%+v: the credit is %d", phase, c.value)
		}
	}
}

func TestQueuedCompletionsMergeInOrderAndWithinTheLimits(t *testing.T) {
	half, children := make([]byte, transport.BatchBytes/2), make([]*wharfv1.NewPackage, transport.MaxItems-1)
	var requests []*wharfv1.WorkRequest
	for i, completion := range []*wharfv1.Completion{{}, {}, nil, nil, {Result: half}, {Result: half}, {Children: children}, {}, {}} {
		request := &wharfv1.WorkRequest{ReceivedFence: uint64(i), Request: &wharfv1.WorkRequest_Ping{}}
		if completion != nil {
			completion.Fence = uint64(i)
			request.Request = &wharfv1.WorkRequest_Done{Done: &wharfv1.Done{Completions: []*wharfv1.Completion{completion}}}
		}
		requests = append(requests, request)
	}
	got := ""
	for _, request := range mergeDone(requests) {
		var fences []uint64
		for _, completion := range request.GetDone().GetCompletions() {
			fences = append(fences, completion.Fence)
		}
		got += fmt.Sprintf("%d%v ", request.ReceivedFence, fences)
	}
	if want := "1[0 1] 2[] 3[] 4[4] 6[5 6] 8[7 8] "; got != want {
		t.Fatalf("got %s, want %s", got, want)
	}
}

func TestCompletionsThatWaitForASlowLinkKeepTheirLeases(t *testing.T) {
	s := &session{leases: map[uint64]*lease{}, now: time.Now()}
	s.attached, s.stream = true, &stream{requests: make(chan *wharfv1.WorkRequest, maxQueuedRequests)}
	for fence := range uint64(8) {
		s.add(&wharfv1.Delivery{Fence: fence, Package: &wharfv1.Package{}, Lease: durationpb.New(time.Minute)}, time.Time{})
		s.settle(s.leases[fence], attempt.Outcome{Done: &wharfv1.Completion{Result: make([]byte, 250_000)}})
	}
	sends := func(want string) {
		t.Helper()
		s.flush()
		var completed, extended []uint64
		for range len(s.stream.requests) {
			request := <-s.stream.requests
			for _, item := range request.GetDone().GetCompletions() {
				completed = append(completed, item.Fence)
			}
			for _, item := range request.GetExtend().GetExtensions() {
				extended = append(extended, item.Fence)
				s.answer(item.Fence, nil)
			}
		}
		if got := fmt.Sprint(completed, extended); got != want {
			t.Fatalf("completed and extended %s, want %s", got, want)
		}
	}
	sends("[0 1 2 3 4] [5 6 7]")
	sends("[] []")
	s.answer(0, nil)
	sends("[5] []")
	s.lose(s.leases[1], "cancelled")
	sends("[6] []")
	s.resume(nil)
	sends("[2 3 4 5 6] []")
}
