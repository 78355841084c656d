package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"wharf.example/wharf/wharfv1"
)

const (
	batchRows  = 100
	batchBytes = 4 << 20
	// Releases the locks of a frozen or disconnected relay, within the default dedup_window.
	lockTimeout   = 30 * time.Second
	renewInterval = lockTimeout / 3
)

// Not every driver can encode an array.
const hasID = "id = ANY (string_to_array($1, ',')::bigint[])"

// The first row is read whatever its size.
const readQuery = `
	WITH oldest AS (SELECT id, queue, package FROM wharf_outbox WHERE %s ORDER BY id LIMIT %d),
	sized AS (SELECT *, sum(length(package)) OVER w AS total, row_number() OVER w AS n FROM oldest WINDOW w AS (ORDER BY id))
	SELECT id, queue, package FROM sized WHERE total <= %d OR n = 1 ORDER BY id`

// A row is locked for one batch. It stays as it is unless it is sent or rejected.
type row struct {
	id        string
	queue     string
	data      []byte
	job       wharfv1.NewPackage
	sent      bool
	rejection error
}

// batch relays the oldest rows in one transaction. Once it has locked them, it finishes even if ctx ends.
func (r *relay) batch(ctx context.Context) (sent int, more bool, err error) {
	conn, err := r.db.Conn(ctx)
	if err != nil {
		return 0, false, err
	}
	defer conn.Close()
	// It has no deadline, so that the client limits each submit by its size.
	detached, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancel(nil)
	silence := time.AfterFunc(2*lockTimeout, func() { cancel(fmt.Errorf("the database does not respond: %w", context.DeadlineExceeded)) })
	defer silence.Stop()
	tx, err := conn.BeginTx(detached, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return 0, false, cmp.Or(context.Cause(detached), err)
	}
	defer tx.Rollback()
	silence.Stop() // Another relay can hold its locks for as long as it uploads.
	rows, err := r.read(ctx, tx)
	if err != nil || len(rows) == 0 {
		return 0, false, err
	}
	if rows, err = lock(ctx, tx, rows); err != nil || len(rows) == 0 {
		return 0, true, err
	}
	jobs, submitted := slices.DeleteFunc(slices.Clone(rows), func(row *row) bool { return !r.decode(row) }), make(chan error)
	go func() { submitted <- r.submitAll(detached, jobs) }()
	for {
		silence.Reset(2 * lockTimeout)
		select {
		case <-time.After(renewInterval):
			if _, err := tx.ExecContext(detached, "SELECT 1"); err != nil { // Any statement restarts lockTimeout.
				cancel(err)
			}
		case outage := <-submitted:
			sent, err = r.settle(detached, tx, rows) // The rows that were confirmed before an outage must still be deleted.
			return sent, true, cmp.Or(context.Cause(detached), errors.Join(outage, err))
		}
	}
}

// read returns the oldest rows. It locks none, because lockTimeout does not apply while PostgreSQL waits to send a result.
func (r *relay) read(ctx context.Context, tx *sql.Tx) ([]*row, error) {
	limit := fmt.Sprintf("SET LOCAL idle_in_transaction_session_timeout = %d", lockTimeout.Milliseconds())
	if _, err := tx.ExecContext(ctx, limit); err != nil {
		return nil, err
	}
	conditions, args := []string{"error IS NULL"}, []any{}
	for queue := range r.blocked {
		args = append(args, queue)
		conditions = append(conditions, fmt.Sprintf("queue <> $%d", len(args)))
	}
	for mark := range r.foreign {
		args = append(args, []byte(mark))
		conditions = append(conditions, fmt.Sprintf("substr(package, 1, length($%d::bytea)) <> $%[1]d", len(args)))
	}
	found, err := tx.QueryContext(ctx, fmt.Sprintf(readQuery, strings.Join(conditions, " AND "), batchRows, batchBytes), args...)
	if err != nil {
		return nil, err
	}
	defer found.Close()
	var rows []*row
	for found.Next() {
		var row row
		if err := found.Scan(&row.id, &row.queue, &row.data); err != nil {
			return nil, err
		}
		rows = append(rows, &row)
	}
	return rows, found.Err()
}

// lock waits for other relays instead of skipping their rows, and returns the rows that those have not settled.
func lock(ctx context.Context, tx *sql.Tx, rows []*row) ([]*row, error) {
	var ids []string
	for _, row := range rows {
		ids = append(ids, row.id)
	}
	const query = `WITH locked AS (SELECT id FROM wharf_outbox WHERE error IS NULL AND ` + hasID + ` ORDER BY id FOR UPDATE)
		SELECT coalesce(string_agg(id::text, ','), '') FROM locked`
	var locked string
	err := tx.QueryRowContext(ctx, query, strings.Join(ids, ",")).Scan(&locked)
	ids = strings.Split(locked, ",")
	return slices.DeleteFunc(rows, func(row *row) bool { return !slices.Contains(ids, row.id) }), err
}

// settle stores the outcomes and commits. It returns the number of rows sent.
func (r *relay) settle(ctx context.Context, tx *sql.Tx, rows []*row) (int, error) {
	var sent []string
	for _, row := range rows {
		if row.sent {
			sent = append(sent, row.id)
		} else if row.rejection != nil {
			reason := strings.ToValidUTF8(strings.ReplaceAll(row.rejection.Error(), "\x00", ""), "")
			r.log.Error("a row of wharf_outbox was rejected; set its error to NULL to retry it", "row", row.id, "error", reason)
			if _, err := tx.ExecContext(ctx, "UPDATE wharf_outbox SET error = $1 WHERE id = $2", reason, row.id); err != nil {
				return 0, err
			}
		}
	}
	if _, err := tx.ExecContext(ctx, "DELETE FROM wharf_outbox WHERE "+hasID, strings.Join(sent, ",")); err != nil {
		return 0, err
	}
	return len(sent), tx.Commit()
}
