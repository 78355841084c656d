// Package outbox makes a job part of a PostgreSQL transaction.
//
// The application inserts the job into the table wharf_outbox. A relay locks the oldest committed rows, submits them
// and deletes them. A row holds the final message with its id, so a submit that is repeated after a crash is a
// duplicate. The table has the format of the Python SDK, and either language's relay submits the rows of both.
package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf"
)

// Schema creates the table. Add it to your migrations, unless those of Django or SQLAlchemy create the table.
const Schema = `CREATE TABLE IF NOT EXISTS wharf_outbox (
	id bigserial PRIMARY KEY,
	queue varchar(401) NOT NULL,
	package_id varchar(256) NOT NULL,
	package bytea NOT NULL,
	created_at timestamptz NOT NULL,
	error text
)`

const insert = `INSERT INTO wharf_outbox (queue, package_id, package, created_at) VALUES ($1, $2, $3, now())`

// Config has the optional settings of an [Outbox].
type Config struct {
	// Name identifies the application. A relay submits the rows that have its name or, if either has no name, one of
	// its addresses. Applications can therefore share a table. Those that have no name and read WHARF_ADDR count as one.
	Name string
	// Poll is how often an idle relay looks for rows. Default: 200 ms.
	Poll time.Duration
	// Logger receives the relay's warnings. Default: [slog.Default].
	Logger *slog.Logger
}

// An Outbox stores and relays the jobs for one cluster. It is safe for concurrent use.
type Outbox struct {
	client      *wharf.Client
	destination destination
	poll        time.Duration
	log         *slog.Logger
}

// New returns an outbox for the client's cluster. Only [Outbox.Relay] and [Outbox.Flush] connect to that cluster.
func New(client *wharf.Client, config Config) *Outbox {
	return &Outbox{
		client:      client,
		destination: destinationOf(client, config.Name),
		poll:        cmp.Or(config.Poll, 200*time.Millisecond),
		log:         cmp.Or(config.Logger, slog.Default()),
	}
}

// Enqueue adds a job to the transaction and returns its id. The arguments are those of [wharf.Client.Submit].
// The client's middleware runs, and the trace context is captured, now. A delay or TTL counts from the relay's submit.
func (o *Outbox) Enqueue(ctx context.Context, tx *sql.Tx, queue string, args any, options ...wharf.SubmitOption) (string, error) {
	return enqueue(ctx, o, tx.ExecContext, wharf.NewSubmission(queue, args, options...))
}

// EnqueuePgx is [Outbox.Enqueue] for a transaction of pgx.
func (o *Outbox) EnqueuePgx(ctx context.Context, tx pgx.Tx, queue string, args any, options ...wharf.SubmitOption) (string, error) {
	return enqueue(ctx, o, tx.Exec, wharf.NewSubmission(queue, args, options...))
}

func enqueue[R any](ctx context.Context, o *Outbox, exec func(context.Context, string, ...any) (R, error), job wharf.Submission) (string, error) {
	message, err := o.client.Encode(ctx, job)
	if err != nil {
		return "", err
	}
	data, err := proto.MarshalOptions{}.MarshalAppend(o.destination.mark(), message)
	if err == nil {
		_, err = exec(ctx, insert, shortName(message.Queue), message.Id, data)
	}
	if err != nil {
		return "", fmt.Errorf("cannot add the job to wharf_outbox: %w", err)
	}
	return message.Id, nil
}

func shortName(queue string) string {
	return strings.TrimPrefix(queue, "default/")
}
