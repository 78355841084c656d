package steps

import (
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// Records are queued until something depends on them. Apart from send, the functions in this file need Run.mu.

func observation(name string, what *wharfv1.Observation) *wharfv1.StepRecord {
	return &wharfv1.StepRecord{Name: name, Observation: what}
}

func (r *Run) queue(order uint32, records ...*wharfv1.StepRecord) {
	for _, record := range records {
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

// commit writes what the handler has seen, handled and abandoned. It reports whether there is anything to wait for.
func (r *Run) commit() bool {
	r.queueHandled()
	r.write()
	return r.writing
}

// write sends the queued records, one request at a time, so that their orders are committed without gaps.
func (r *Run) write() {
	if r.writing || len(r.queued) == 0 {
		return
	}
	records, concurrent := r.queued, len(r.branches) > 0
	r.queued, r.writing = nil, true
	r.goroutines.Go(func() {
		cancelling, err := r.send(records, concurrent)
		r.mu.Lock()
		defer r.mu.Unlock()
		if err != nil {
			r.halt(attempt.Rejected("the record of step "+records[len(records)-1].Name, err))
		} else {
			r.writing, r.cancelling = false, r.cancelling || cancelling
			r.write()
		}
		r.advance()
	})
}

var versionWarning sync.Once

// send commits records. A cluster below machine version 7 refuses observations, without which it can run all but races
// and messages.
func (r *Run) send(records []*wharfv1.StepRecord, concurrent bool) (cancelling bool, err error) {
	cancelling, err = r.job.Lease.Record(r.leaseCtx, records)
	if !fault.HasCode(err, codes.InvalidArgument) && !fault.Is(err, fault.VersionTooLow) {
		return cancelling, err
	}
	required := slices.DeleteFunc(slices.Clone(records), func(record *wharfv1.StepRecord) bool {
		return record.Observation != nil && record.Observation.GetMessage() == ""
	})
	if len(required) == len(records) {
		return false, err
	}
	if concurrent {
		versionWarning.Do(func() { r.logger().Warn("races between steps need machine version 7; upgrade the cluster") })
	}
	return r.job.Lease.Record(r.leaseCtx, required)
}
