package session

import (
	"log/slog"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/joblog"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

func TestLogsCountTowardsTheSizeOfARequest(t *testing.T) {
	s := backlog(200, 1, time.Minute)
	s.Logger, s.window.rate = slog.New(slog.DiscardHandler), 1e9
	for fence, l := range s.leases {
		outcome := attempt.Outcome{Done: &wharfv1.Completion{}}
		if fence%2 == 0 {
			outcome = attempt.Outcome{Fail: &wharfv1.Failed{}}
		}
		outcome.SetReport(&wharfv1.RunReport{Log: make([]byte, joblog.MaxBytes)})
		l.outcome = nil
		s.settle(l, outcome)
	}
	s.flush()
	var requests []*wharfv1.WorkRequest
	for range len(s.stream.requests) {
		requests = append(requests, <-s.stream.requests)
	}
	sent := 0
	for _, request := range mergeDone(requests) {
		items := len(request.GetDone().GetCompletions()) + len(request.GetFail().GetFailed())
		if items*joblog.MaxBytes > transport.BatchBytes {
			t.Errorf("a request has %d logs", items)
		}
		sent += items
	}
	if sent != len(s.leases) {
		t.Errorf("sent %d outcomes, want %d", sent, len(s.leases))
	}
}

func TestAReportNeverMakesARequestTooLarge(t *testing.T) {
	for logBytes, kept := range map[int]bool{900: true, 1000: false} {
		completion := &wharfv1.Completion{Result: make([]byte, transport.MaxMessageBytes-1000), Report: &wharfv1.RunReport{Log: make([]byte, logBytes)}}
		request := completeRequest(completion)
		if size := proto.Size(request); size > transport.MaxMessageBytes || (request.Completion.Report != nil) != kept {
			t.Errorf("with a log of %d bytes, the request has %d", logBytes, size)
		}
	}
}
