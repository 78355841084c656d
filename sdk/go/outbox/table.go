package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"wharf.example/wharf/wharfv1"
)

const (
	batchRows  = 100
	batchBytes = 4 << 20
	// Releases the locks of a frozen or disconnected relay, within the default dedup_window.
	lockTimeout = 30 * time.Second
)

// Relays wait for each other's locks instead of skipping them. The first row is read whatever its size.
const claimQuery = `
	WITH oldest AS (SELECT id, queue, package FROM wharf_outbox WHERE %s ORDER BY id LIMIT %d FOR UPDATE),
	sized AS (SELECT *, sum(length(package)) OVER w AS total, row_number() OVER w AS n FROM oldest WINDOW w AS (ORDER BY id))
	SELECT id, queue, package FROM sized WHERE total <= %d OR n = 1 ORDER BY id`

// A row is locked for one batch. It stays as it is unless it is sent or rejected.
type row struct {
	id        int64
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
	// Long enough to wait for another relay's locks, and then to hold them.
	detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*lockTimeout)
	defer cancel()
	tx, err := conn.BeginTx(detached, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return 0, false, err
	}
	defer tx.Rollback()
	rows, err := r.claim(ctx, tx)
	if err != nil || len(rows) == 0 {
		return 0, false, err
	}
	outage := r.submitAll(detached, rows)
	sent, err = r.settle(detached, tx, rows) // The rows that were confirmed before an outage must still be deleted.
	return sent, true, errors.Join(outage, err)
}

func (r *relay) claim(ctx context.Context, tx *sql.Tx) ([]*row, error) {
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
	found, err := tx.QueryContext(ctx, fmt.Sprintf(claimQuery, strings.Join(conditions, " AND "), batchRows, batchBytes), args...)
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

// settle stores the outcomes and commits. It returns the number of rows sent.
func (r *relay) settle(ctx context.Context, tx *sql.Tx, rows []*row) (int, error) {
	var sent []string
	for _, row := range rows {
		if row.sent {
			sent = append(sent, strconv.FormatInt(row.id, 10))
		} else if row.rejection != nil {
			reason := strings.ToValidUTF8(strings.ReplaceAll(row.rejection.Error(), "\x00", ""), "")
			r.log.Error("a row of wharf_outbox was rejected; set its error to NULL to retry it", "row", row.id, "error", reason)
			if _, err := tx.ExecContext(ctx, "UPDATE wharf_outbox SET error = $1 WHERE id = $2", reason, row.id); err != nil {
				return 0, err
			}
		}
	}
	// Not every driver can encode an array.
	const remove = "DELETE FROM wharf_outbox WHERE id = ANY (string_to_array($1, ',')::bigint[])"
	if _, err := tx.ExecContext(ctx, remove, strings.Join(sent, ",")); err != nil {
		return 0, err
	}
	return len(sent), tx.Commit()
}
