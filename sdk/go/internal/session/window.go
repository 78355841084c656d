package session

import (
	"cmp"
	"time"

	"wharf.example/wharf/internal/transport"
)

const (
	minHorizon = time.Second     // The window grows only if this covers two round trips.
	maxHorizon = 3 * time.Second // Pings and unary calls wait behind the results too.
)

// window limits the unanswered results to what the link carries within the horizon, a sixth of the shortest lease.
// An extension cannot overtake them, so the others wait in the session, where their leases can still be extended.
type window struct {
	horizon time.Duration
	bytes   int      // Unanswered.
	waiting []*lease // Oldest first.
	full    bool     // A result of this flush did not fit, and later ones must not overtake it.

	rate    float64       // Bytes per second in the previous measurement.
	carried int           // Bytes answered in this one.
	busy    time.Duration // Its length, without the time in which nothing was unanswered.
	since   time.Time
}

func (w *window) cover(lease time.Duration) {
	w.horizon = min(cmp.Or(w.horizon, maxHorizon), max(lease/6, minHorizon))
}

// mayBeLate reports whether a result could take longer to arrive than the second that a Recall allows.
func (w *window) mayBeLate() bool { return len(w.waiting) > 0 || w.bytes > transport.SlowestRate }

// reopen starts a flush, and offers the waiting leases until one does not fit.
func (w *window) reopen(offer func(*lease)) {
	if w.busy > w.horizon {
		w.rate, w.carried, w.busy = float64(w.carried)/w.busy.Seconds(), 0, 0
	}
	w.full = false
	kept := w.waiting[:0]
	for _, l := range w.waiting {
		if !w.full {
			offer(l)
		}
		if l.backlogged && !l.ended.Load() {
			kept = append(kept, l)
		}
	}
	clear(w.waiting[len(kept):])
	w.waiting = kept
}

// admit counts the lease's result as sent, or makes it wait. An empty window admits any size.
func (w *window) admit(l *lease, bytes int, now time.Time) bool {
	if w.bytes == 0 {
		w.since = now
	} else if w.full || w.bytes+bytes > max(w.carried, int(max(w.rate, transport.SlowestRate)*w.horizon.Seconds())) {
		if w.full = true; !l.backlogged {
			l.backlogged, w.waiting = true, append(w.waiting, l)
		}
		return false
	}
	l.backlogged, l.sentBytes, w.bytes = false, bytes, w.bytes+bytes
	return true
}

func (w *window) answered(l *lease, now time.Time) {
	if l.sentBytes > 0 {
		w.carried, w.busy, w.since = w.carried+l.sentBytes, w.busy+now.Sub(w.since), now
		w.remove(l)
	}
}

func (w *window) remove(l *lease) { w.bytes, l.sentBytes = w.bytes-l.sentBytes, 0 }
