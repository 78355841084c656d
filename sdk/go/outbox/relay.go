package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"wharf.example/wharf"
)

const (
	retryInterval = time.Second
	// Under constant load, a queue that refused a job is tried again after this long.
	maxPass = 5 * time.Second
)

// relay is the state of one call of Relay or Flush.
type relay struct {
	*Outbox
	db       *sql.DB
	blocked  map[string]*wharf.Error // Queues that have recently refused a job. Their later rows wait.
	foreign  map[string]bool         // Marks of other applications, whose rows are skipped.
	reported map[string]codes.Code
}

func (o *Outbox) newRelay(db *sql.DB) *relay {
	return &relay{Outbox: o, db: db, blocked: map[string]*wharf.Error{}, foreign: map[string]bool{}}
}

// Relay submits committed rows until ctx ends, and then returns nil after the current batch. It logs and waits out
// failures of the database and the cluster. Several relays take turns, so that each group stays in order.
//
// If a queue is missing, full, sealed or not permitted, its rows wait while other queues continue. If the job itself
// is at fault, the relay stores the reason in the row's error column, and skips the row until that is NULL again.
//
// For a pgx pool, pass stdlib.OpenDBFromPool(pool).
func (o *Outbox) Relay(ctx context.Context, db *sql.DB) error {
	if o.poll < 0 {
		return fmt.Errorf("outbox.Config.Poll is %v; it must be positive", o.poll)
	}
	r := o.newRelay(db)
	var unblockAt time.Time
	for {
		if now := time.Now(); !now.Before(unblockAt) {
			clear(r.blocked)
			unblockAt = now.Add(retryInterval)
		}
		var err error
		more := true
		for end := time.Now().Add(maxPass); more && err == nil && time.Now().Before(end); {
			_, more, err = r.batch(ctx)
		}
		if ctx.Err() != nil {
			return nil
		}
		r.report(err)
		pause := o.poll
		for _, refusal := range r.blocked {
			if refusal.Metadata["unit"] == "rate" && refusal.RetryAfter > 0 {
				delay := min(refusal.RetryAfter, time.Until(unblockAt))
				unblockAt, pause = time.Now().Add(delay), min(pause, delay)
			}
		}
		if err != nil {
			pause = retryInterval
		} else if more {
			continue
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(pause):
		}
	}
}

// Flush submits the rows that can be submitted now, and returns their number.
// Unlike [Outbox.Relay], it fails if the database or the cluster is down.
func (o *Outbox) Flush(ctx context.Context, db *sql.DB) (int, error) {
	r, total := o.newRelay(db), 0
	defer r.report(nil)
	for {
		sent, more, err := r.batch(ctx)
		total += sent
		if err != nil || !more {
			return total, err
		}
	}
}

// report logs each problem when it begins.
func (r *relay) report(outage error) {
	current := map[string]codes.Code{}
	warn := func(subject string, err error) {
		current[subject] = status.Code(err)
		if r.reported[subject] != current[subject] {
			r.log.Warn("cannot relay "+subject, "error", err)
		}
	}
	if outage != nil {
		warn("the outbox", outage)
	}
	for queue, refusal := range r.blocked {
		warn("to queue "+queue, refusal)
	}
	if len(current) == 0 && len(r.reported) > 0 {
		r.log.Info("the relay has recovered")
	}
	r.reported = current
}
