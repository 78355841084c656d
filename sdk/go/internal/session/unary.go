package session

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

const (
	progressInterval = time.Second
	maxProgressBytes = 200
	refusalWait      = time.Minute // How long a handler waits for capacity.
)

// upload settles a lease outside the stream.
func (s *session) upload(l *lease) {
	l.uploading = true
	outcome := *l.outcome
	if outcome.Pause != nil {
		s.Pauses.begin()
	}
	arrived := func() {}
	if outcome.Done != nil {
		s.uploads++
		arrived = sync.OnceFunc(func() { s.uploads-- })
	}
	s.goroutines.Go(func() {
		var what string
		var revision uint64
		err := persist(s.ctx, func() (err error) {
			what, revision, err = l.sendOutcome(s.ctx, outcome)
			return err
		}, func(err error) bool {
			if fault.HasCode(err, codes.ResourceExhausted) { // The prefetched packages may be what frees capacity.
				s.post(func() {
					l.refused = true
					arrived()
				})
			}
			s.post(func() { s.delayed(err) })
			return true
		})
		if outcome.Pause != nil {
			s.Pauses.end(l.delivery.Package, revision)
		}
		s.post(func() {
			arrived()
			for _, follower := range l.followers {
				if err == nil {
					s.settle(follower, attempt.Outcome{})
				} else {
					s.settle(follower, attempt.Outcome{Pause: &wharfv1.ReleaseAndPauseRequest{Duration: outcome.Pause.Duration, Report: outcome.Pause.Report}})
				}
			}
			l.followers = nil
			// After an unknown outcome, the request itself is what most likely ended the lease.
			if l.uploading = false; err == nil || fault.LeaseEnded(err) && fault.From(err).OutcomeUnknown {
				s.forget(l)
			} else {
				s.rejected(l, what, err)
			}
		})
	})
}

func (l *lease) sendOutcome(ctx context.Context, o attempt.Outcome) (what string, revision uint64, err error) {
	conn, held := l.session.Conn, l.held()
	switch {
	case o.Done != nil:
		// Uploads share a link, so only its own timeout, which allows for all of them, may end this one.
		ctx, cancel := context.WithTimeout(ctx, transport.NoDeadline)
		defer cancel()
		_, err = wharfv1.NewWorkerServiceClient(conn).CompletePackage(ctx, completeRequest(o.Done))
		return "the completion", 0, err
	case o.Suspend != nil:
		o.Suspend.Held = held
		_, err = wharfv1.NewStepServiceClient(conn).SuspendPackage(ctx, o.Suspend)
		return "the suspension", 0, err
	case o.Continue != nil:
		o.Continue.Held = held
		_, err = wharfv1.NewWorkflowServiceClient(conn).ContinuePackage(ctx, o.Continue)
		return "ContinueAs", 0, err
	case o.RollBack != nil:
		o.RollBack.Held = held
		_, err = wharfv1.NewRollbackServiceClient(conn).StartRollback(ctx, o.RollBack)
		return "RollBack", 0, err
	}
	o.Pause.Queue, o.Pause.Id, o.Pause.Fence = held.Queue, held.Id, held.Fence
	response, err := wharfv1.NewGroupServiceClient(conn).ReleaseAndPause(ctx, o.Pause)
	return "the pause", response.GetRevision(), err
}

// completeRequest leaves out a report that would make the request too large.
func completeRequest(completion *wharfv1.Completion) *wharfv1.CompletePackageRequest {
	request := &wharfv1.CompletePackageRequest{Completion: completion}
	if proto.Size(request) > transport.MaxMessageBytes {
		request = proto.CloneOf(request)
		request.Completion.Report = nil
	}
	return request
}

// persist repeats a lease's call after each temporary error that again accepts.
func persist(ctx context.Context, call func() error, again func(error) bool) error {
	var backoff transport.Backoff
	for {
		if err := call(); err == nil || !temporary(err) || !again(err) || !transport.Sleep(ctx, backoff.Next(fault.From(err))) {
			return err
		}
	}
}

// forHandler waits for an unavailable cluster as long as the handler may run, but not as long for capacity.
func (s *session) forHandler() func(error) bool {
	start := time.Now()
	return func(err error) bool { return s.Conn.Outage(err) || time.Since(start) < refusalWait }
}

// recorder shares requests among the steps of concurrent jobs.
type recorder = transport.Coalescer[[]*wharfv1.StepRecord, attempt.Updates]

func newRecorder(conn *transport.Conn) *recorder {
	send := func(ctx context.Context, patience time.Duration, lists [][]*wharfv1.StepRecord) ([]transport.Result[attempt.Updates], error) {
		request, response := &wharfv1.RecordStepsRequest{Records: slices.Concat(lists...)}, &wharfv1.RecordStepsResponse{}
		err := conn.Once(ctx, transport.Call{Method: wharfv1.StepService_RecordSteps_FullMethodName, Patience: patience}, request, response)
		if err = cmp.Or(err, fault.Count(len(response.Outcomes), len(request.Records))); err != nil {
			return nil, err
		}
		results, outcomes := make([]transport.Result[attempt.Updates], len(lists)), response.Outcomes
		inboxes := map[uint64]*wharfv1.Inbox{}
		for _, inbox := range response.Inboxes {
			inboxes[inbox.Fence] = inbox
		}
		for i, records := range lists {
			fence := records[0].Held.Fence
			results[i].Value = attempt.Updates{Cancelling: slices.Contains(response.Cancelling, fence), Inbox: inboxes[fence]}
			for range records {
				results[i].Err, outcomes = cmp.Or(results[i].Err, fault.Item(outcomes[0].Status)), outcomes[1:]
			}
		}
		return results, nil
	}
	return &recorder{Conn: conn, Send: send}
}

// Record implements attempt.Lease.
func (l *lease) Record(ctx context.Context, records []*wharfv1.StepRecord) (updates attempt.Updates, err error) {
	l.storing.Add(1)
	defer l.storing.Add(-1)
	for len(records) > 0 && err == nil {
		var weight transport.Weight
		for _, record := range records {
			if record.Held = l.held(); !weight.Add(transport.Weight{Items: 1, Bytes: proto.Size(record)}) {
				break
			}
		}
		err = persist(ctx, func() (err error) {
			updates, err = l.session.recorder.Do(ctx, records[:weight.Items], weight)
			return err
		}, l.session.forHandler())
		records = records[weight.Items:]
	}
	if fault.HasCode(err, codes.ResourceExhausted) { // Gives the slot to packages that can free capacity.
		l.session.Logger.Warn("a step could not be recorded; snoozing", "queue", l.held().Queue, "id", l.held().Id, "error", err)
		return updates, attempt.Snooze(refusalWait)
	}
	return updates, l.check(err)
}

// Checkpoint implements attempt.Lease.
func (l *lease) Checkpoint(ctx context.Context, data []byte) error {
	l.storing.Add(1)
	defer l.storing.Add(-1)
	request := &wharfv1.ExtendPackageRequest{Extension: l.extension()}
	request.Extension.Checkpoint = data
	return l.check(persist(ctx, func() error {
		_, err := wharfv1.NewWorkerServiceClient(l.session.Conn).ExtendPackage(ctx, request)
		return err
	}, l.session.forHandler()))
}

// check notifies the session if err shows that the lease has ended.
func (l *lease) check(err error) error {
	if fault.LeaseEnded(err) {
		l.session.post(func() { l.session.revoke(l.delivery.Fence, fault.From(err).Message) })
	}
	return err
}

// Progress implements attempt.Lease.
func (l *lease) Progress(fraction float64, message string) {
	l.progress.Store(&wharfv1.ReportProgressRequest{Held: l.held(), Fraction: fraction, Message: attempt.Truncate(message, maxProgressBytes)})
}

func (l *lease) sendProgress() {
	if s := l.session; l.progress.Load() != nil && s.attached && l.outcome == nil && !s.now.Before(l.reportAt) {
		l.reportAt = s.now.Add(progressInterval)
		s.goroutines.Go(func() { l.report(s.ctx) })
	}
}

// report makes one attempt, because a retry could overwrite a later report.
func (l *lease) report(ctx context.Context) {
	if request := l.progress.Swap(nil); request != nil {
		call := transport.Call{Method: wharfv1.StepService_ReportProgress_FullMethodName, Patience: new(transport.Backoff).Patience()}
		_ = l.session.Conn.Once(ctx, call, request, &wharfv1.ReportProgressResponse{})
	}
}
