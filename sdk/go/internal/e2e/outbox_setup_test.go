package e2e

import (
	"context"
	"database/sql"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"wharf.example/wharf"
	"wharf.example/wharf/outbox"
	"wharf.example/wharf/wharftest"
	"wharf.example/wharf/wharfv1"
)

// A fixture has an empty outbox, and a node with the queue q.
type fixture struct {
	*wharftest.Node
	t   *testing.T
	db  *sql.DB
	url string
	box *outbox.Outbox
	log logLines

	timeout time.Duration // Of the clients that are created from now on.
}

type logLines chan string

func (lines logLines) Write(line []byte) (int, error) {
	lines <- string(line)
	return len(line), nil
}

func setUp(t *testing.T) fixture {
	f := fixture{Node: startQueue(t), t: t, log: make(logLines, 1000)}
	f.db, f.url = newDatabase(t)
	must(f.db.Exec(outbox.Schema))
	return f.as(wharf.Config{Addr: f.Addr}, "")
}

// as returns the fixture for another application that uses the same table.
func (f fixture) as(config wharf.Config, name string) fixture {
	config.IgnoreEnvironment, config.Timeout = true, f.timeout
	client := must(wharf.NewClient(config))
	f.t.Cleanup(func() { client.Close() })
	f.box = outbox.New(client, outbox.Config{Name: name, Logger: slog.New(slog.NewTextHandler(f.log, nil))})
	return f
}

type enqueuer func(*outbox.Outbox, *sql.Tx) string

func job(queue string, args any, options ...wharf.SubmitOption) enqueuer {
	return func(box *outbox.Outbox, tx *sql.Tx) string {
		return must(box.Enqueue(context.Background(), tx, queue, args, options...))
	}
}

func (f fixture) commit(jobs ...enqueuer) (ids []string) {
	tx := must(f.db.Begin())
	for _, enqueue := range jobs {
		ids = append(ids, enqueue(f.box, tx))
	}
	equal(f.t, tx.Commit(), nil)
	return ids
}

func (f fixture) flush() int {
	return must(f.box.Flush(f.t.Context(), f.db))
}

func (f fixture) relay(ctx context.Context) <-chan error {
	done := make(chan error, 1)
	go func() { done <- f.box.Relay(ctx, f.db) }()
	return done
}

func (f fixture) awaitLog(text string) {
	f.t.Helper()
	for line := ""; !strings.Contains(line, text); f.t.Log(line) {
		select {
		case line = <-f.log:
		case <-time.After(2 * time.Minute):
			f.t.Fatalf("the relay did not log %q", text)
		}
	}
}

func (f fixture) rows(condition string) (ids []string) {
	rows := must(f.db.Query("SELECT package_id FROM wharf_outbox WHERE " + condition + " ORDER BY id"))
	for rows.Next() {
		ids = append(ids, "")
		equal(f.t, rows.Scan(&ids[len(ids)-1]), nil)
	}
	equal(f.t, rows.Err(), nil)
	return ids
}

func (f fixture) submitted(queue string) (ids []string) {
	request := &wharfv1.ListPackagesRequest{Queue: queue, PageSize: 1000}
	for _, job := range must(wharfv1.NewPackageServiceClient(f.Client.Conn()).ListPackages(f.t.Context(), request)).Packages {
		ids = append(ids, job.Id)
	}
	return ids
}

type proxy struct {
	wharfv1.UnimplementedPackageServiceServer
	node   wharfv1.PackageServiceClient
	before func(*wharfv1.SubmitRequest) error
}

func (p proxy) Submit(ctx context.Context, request *wharfv1.SubmitRequest) (*wharfv1.SubmitResponse, error) {
	if err := p.before(request); err != nil {
		return nil, err
	}
	return p.node.Submit(ctx, request)
}

// intercepted returns the fixture for an application whose submits first call before.
func (f fixture) intercepted(before func(*wharfv1.SubmitRequest) error) fixture {
	server, listener := grpc.NewServer(), must(net.Listen("tcp", "127.0.0.1:0"))
	wharfv1.RegisterPackageServiceServer(server, proxy{node: wharfv1.NewPackageServiceClient(f.Client.Conn()), before: before})
	go server.Serve(listener)
	f.t.Cleanup(server.Stop)
	return f.as(wharf.Config{Addr: listener.Addr().String()}, "")
}

// A freezingConn calls freeze before each read, once it has read its limit of bytes.
type freezingConn struct {
	net.Conn
	limit  int
	freeze func()
}

func (c *freezingConn) Read(buffer []byte) (int, error) {
	if c.limit <= 0 {
		c.freeze()
	}
	n, err := c.Conn.Read(buffer)
	c.limit -= n
	return n, err
}
