package session

import (
	"sync"
	"sync/atomic"
	"time"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

const maxPauses = 2 * MaxCredit

// Pauses are those that a worker's handlers have asked for. The cluster does not take back prefetched packages. The
// worker's sessions therefore start nothing until they have the revision of a pause, and then release the packages
// that it covers, including those still in transit. The zero value is ready.
type Pauses struct {
	requests  atomic.Int32
	mu        sync.Mutex
	revisions map[scope]uint64
	older     map[scope]uint64
}

// scope without a group stands for the whole queue.
type scope struct{ queue, group string }

// pause identifies the equal requests of a batch.
type pause struct {
	group    string
	duration time.Duration
}

// follow reports whether the lease shares an earlier request of its batch, because each request would extend the
// pause. A suspect needs its own, because a release does not clear it.
func follow(leaders map[pause]*lease, l *lease, o attempt.Outcome) bool {
	if o.Pause == nil || l.delivery.Suspect || l.outcome != nil || l.ended.Load() {
		return false
	}
	key := pause{l.delivery.Package.GroupKey, o.Pause.Duration.AsDuration()}
	if leader := leaders[key]; leader != nil {
		leader.followers = append(leader.followers, l)
		return true
	}
	leaders[key] = l
	return false
}

func (p *Pauses) begin() { p.requests.Add(1) }

func (p *Pauses) pending() bool { return p.requests.Load() > 0 }

func (p *Pauses) end(pkg *wharfv1.Package, revision uint64) {
	defer p.requests.Add(-1)
	p.mu.Lock()
	defer p.mu.Unlock()
	// Two generations bound the memory, and always include the latest pauses.
	if p.revisions == nil || len(p.revisions) == maxPauses {
		p.older, p.revisions = p.revisions, map[scope]uint64{}
	}
	key := scope{pkg.Queue, pkg.GroupKey}
	p.revisions[key] = max(p.revisions[key], revision)
}

func (p *Pauses) covers(d *wharfv1.Delivery) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	queue, group := scope{d.Package.Queue, ""}, scope{d.Package.Queue, d.Package.GroupKey}
	return d.Fence < max(p.revisions[queue], p.revisions[group], p.older[queue], p.older[group])
}
