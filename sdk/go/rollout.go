package wharf

import (
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"wharf.example/wharf/internal/attempt"
)

// While two releases of an application overlap, a worker can get a job whose kind or keys only the other release knows.
// It snoozes such a job, which costs no attempt. The snoozes start short, so that the job soon finds the right worker.
const (
	longestSnooze  = time.Minute
	snoozeGrowth   = 1.25
	growingSnoozes = 32  // They take about 3 minutes.
	maxSnoozes     = 120 // They take about an hour.
	maxProblems    = 256
)

// problems are the reasons for snoozes that a worker has logged.
type problems struct {
	mu   sync.Mutex
	seen map[[2]string]bool
}

func (p *problems) isNew(queue, problem string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	key := [2]string{queue, problem}
	if p.seen[key] || len(p.seen) == maxProblems {
		return false
	}
	p.seen[key] = true
	return true
}

// leaveToAnotherRelease returns a snooze, or the failure once the job has had limit of them.
func (d *Delivery) leaveToAnotherRelease(failure error, limit int) error {
	snoozes := max(d.Redeliveries-len(d.job.Delivery.Steps), 0) // A durable job's own suspensions do not count.
	if snoozes >= limit || !d.job.InCluster {
		return failure
	}
	if d.worker.problems.isNew(d.Queue, failure.Error()) {
		d.Logger().Warn(fmt.Sprintf("%v; snoozing such packages in queue %s for a worker of another release", failure, d.Queue))
	}
	if snoozes == growingSnoozes {
		d.Logger().Warn(fmt.Sprintf("%v; if no release can run package %s, run `wharf cancel %s %[2]s`", failure, d.ID, d.Queue))
	}
	longest := time.Duration(float64(longestSnooze) / math.Pow(snoozeGrowth, float64(max(growingSnoozes-snoozes, 0))))
	return attempt.Unrunnable(longest/2+rand.N(longest/2), failure.Error())
}
