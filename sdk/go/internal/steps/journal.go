package steps

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

// Records are queued until something depends on them. The functions in this file need Run.mu.

func observation(name string, what *wharfv1.Observation) *wharfv1.StepRecord {
	return &wharfv1.StepRecord{Name: name, Observation: what}
}

func seen(name string) *wharfv1.StepRecord {
	return observation(name, &wharfv1.Observation{Action: &wharfv1.Observation_Seen{Seen: true}})
}

func registersUndo(record *wharfv1.StepRecord) bool { return record.Observation.GetUndo() }

// mustPrecedeEnd reports whether the cluster needs a record even if the run completes. That leaves a dead child as it is,
// unless the child is abandoned. And the cluster rolls a cancelled package back instead, in a replay that takes only the
// recorded signals.
func (r *Run) mustPrecedeEnd(record *wharfv1.StepRecord) bool {
	return record.Observation.GetAbandoned() || r.hasUndo && record.Observation.GetSignal() != ""
}

// queue adds records to the next request. A rollback records only its undos.
func (r *Run) queue(order uint32, records ...*wharfv1.StepRecord) {
	for _, record := range records {
		if r.rollback != nil && r.undos[record.Name] == nil {
			continue
		}
		record = proto.CloneOf(record)
		record.Order, r.queued = order, append(r.queued, record)
	}
}

// number gives an outcome the next order, and queues the records that store it.
func (r *Run) number(o *outcome) {
	r.lastOrder++
	o.order = r.lastOrder
	r.queue(o.order, o.seen...)
}

func (r *Run) queueHandled() {
	for _, o := range r.handled {
		if o.repeated {
			continue
		}
		r.queue(o.order, o.handled...)
		o.handled = nil
		if failure := o.values[0].Err; failure != nil {
			failure.final = true
		}
	}
	r.handled = nil
}

// queueUnrecorded stores which signals the handler has read, because a rollback replays no others.
func (r *Run) queueUnrecorded() {
	r.queue(0, r.unrecorded...)
	r.unrecorded = nil
}

// commit writes what the handler has seen, handled and abandoned, and which branches have won. It reports whether there
// is anything to wait for.
func (r *Run) commit() bool {
	r.queueHandled()
	r.queueWinners()
	r.write()
	return r.writing
}

// commitFirstUndo follows a commit that had nothing to wait for, and reports whether there is something now. Until the
// cluster knows of an undo, it can cancel the job without a rollback.
func (r *Run) commitFirstUndo() bool {
	if !r.hasStoredUndo && len(r.queued) > 0 {
		r.writeQueued()
	}
	return r.writing
}

// write sends the queued records, one request at a time, so that their orders are committed without gaps.
// The names of undos wait for another record, for commitFirstUndo or for flush.
func (r *Run) write() {
	if !r.writing && slices.ContainsFunc(r.queued, func(record *wharfv1.StepRecord) bool { return !registersUndo(record) }) {
		r.writeQueued()
	}
}

func (r *Run) writeQueued() {
	records := r.queued
	r.queued, r.writing = nil, true
	r.hasStoredUndo = r.hasStoredUndo || slices.ContainsFunc(records, registersUndo)
	r.goroutines.Go(func() {
		updates, err := r.job.Lease.Record(r.leaseCtx, records)
		r.mu.Lock()
		defer r.mu.Unlock()
		if err != nil {
			r.rejection = rejected(records, err)
			r.halt(r.rejection)
		} else {
			r.writing, r.cancelling, r.inbox = false, r.cancelling || updates.Cancelling, updates.Inbox
			r.write()
		}
		r.advance()
	})
}

// flush commits everything, once the run's goroutines have ended.
func (r *Run) flush() error {
	r.queueHandled()
	r.queueWinners()
	if r.rejection != nil || len(r.queued) == 0 {
		return r.rejection
	}
	if _, err := r.job.Lease.Record(r.leaseCtx, r.queued); err != nil {
		return rejected(r.queued, err)
	}
	return nil
}

func rejected(records []*wharfv1.StepRecord, err error) error {
	return attempt.Rejected("the record of step "+records[len(records)-1].Name, err)
}
