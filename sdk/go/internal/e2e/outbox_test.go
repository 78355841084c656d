package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf"
	"wharf.example/wharf/wharftest"
	"wharf.example/wharf/wharfv1"
)

const (
	anyRow   = "true"
	rejected = "error IS NOT NULL"
	// The other connections of the same test.
	sessions = " FROM pg_stat_activity WHERE application_name = current_schema AND pid <> pg_backend_pid()"
)

// moreThanABatch are jobs of one group.
var moreThanABatch = slices.Repeat([]enqueuer{job("q", nil, wharf.Group("g"))}, 105)

func TestOnlyACommitEnqueues(t *testing.T) {
	f, ctx := setUp(t), t.Context()
	label := func(_ context.Context, job *wharfv1.NewPackage) error {
		job.Labels = map[string]string{"tenant": "acme"}
		return nil
	}
	producer := f.as(wharf.Config{Addr: f.Addr, Middleware: []wharf.SubmitMiddleware{label}}, "")
	tx := must(f.db.Begin())
	job("q", nil)(producer.box, tx)
	equal(t, tx.Rollback(), nil)
	ids := producer.commit(job("q", Bill{}, wharf.MaxAttempts(9)))

	conn := must(pgx.Connect(ctx, f.url))
	defer conn.Close(ctx)
	for id, end := range map[string]error{"committed": nil, "rolled-back": errors.New("failed")} {
		equal(t, pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
			equal(t, must(producer.box.EnqueuePgx(ctx, tx, "q", nil, wharf.ID(id))), id)
			return end
		}), end)
	}
	equal(t, f.flush(), 2)
	equal(t, f.submitted("q"), append(ids, "committed"))
	equal(t, f.rows(anyRow), nil)
	got := must(f.Client.Job("q", ids[0]).Get(ctx))
	equal(t, []any{got.Kind, got.MaxAttempts, got.Labels["tenant"]}, []any{"jobs.bill", uint32(9), "acme"})
}

func TestASlowTransactionIsNeitherAwaitedNorSkipped(t *testing.T) {
	f := setUp(t)
	tx := must(f.db.Begin())
	slow, fast := job("q", nil)(f.box, tx), f.commit(job("q", nil))
	equal(t, f.flush(), 1)
	equal(t, tx.Commit(), nil)
	equal(t, f.flush(), 1)
	equal(t, f.submitted("q"), append(fast, slow))
}

func TestRejectedRowsAreSetAside(t *testing.T) {
	f := setUp(t)
	f.Run(t, "queue", "update", "q", "--max-payload=10")
	f.Run(t, "queue", "create", "small", "--max-bytes=10000")
	must(f.Client.Submit(t.Context(), "q", 1, wharf.ID("taken")))
	bad := f.commit(
		job("q", "eleven byte", wharf.ID("large"), wharf.Group("g")),
		job("q", 2, wharf.ID("taken")),
		job("not a name", nil),
		job("q", nil, wharf.After("q", "nothing")),
		job("q", nil, wharf.InBatch("nothing")),
		job("small", make([]byte, 20_000)),
		job("q", nil, wharf.ID("corrupt")),
		job("q", nil, wharf.ID("huge")),
	)
	must(f.db.Exec("UPDATE wharf_outbox SET package = substr(package, 1, 2) WHERE package_id = 'corrupt'"))
	const payloadOf16MiB = `'\x2280808008'::bytea || repeat('x', 1 << 24)::bytea`
	must(f.db.Exec("UPDATE wharf_outbox SET package = package || " + payloadOf16MiB + " WHERE package_id = 'huge'"))
	f.commit(job("q", nil, wharf.ID("good"), wharf.Group("g")), job("small", nil))
	equal(t, f.flush(), 2)
	equal(t, f.rows(rejected), bad)

	f.Run(t, "queue", "update", "q", "--max-payload=11")
	must(f.db.Exec("UPDATE wharf_outbox SET error = NULL WHERE package_id = 'large'"))
	equal(t, f.flush(), 1)
	equal(t, f.submitted("q"), []string{"taken", "good", "large"})
}

func TestARowIsSetAsideExactlyIfAnEmptyQueueRefusesIt(t *testing.T) {
	t.Parallel()
	for _, limit := range []string{"queue update %s --max-bytes=2000", "quota set default/%s* --bytes=2000"} {
		t.Run(strings.Fields(limit)[0], func(t *testing.T) {
			f := setUp(t)
			f.Run(t, "queue", "create", "other")
			must(f.Client.Submit(t.Context(), "other", nil, wharf.ID("input")))
			options := func(id string) []wharf.SubmitOption {
				return []wharf.SubmitOption{wharf.ID(id), wharf.Group("g"), wharf.After("other", "input"), wharf.ReplyTo("default/other")}
			}
			tooLarge := sort.Search(2000, func(size int) bool {
				queue := fmt.Sprintf("probe%dx", size)
				f.Run(t, "queue", "create", queue)
				f.Run(t, strings.Fields(fmt.Sprintf(limit, queue))...)
				_, err := f.Client.Submit(t.Context(), queue, make([]byte, size), options("probe")...)
				return err != nil
			})
			must(f.Client.Submit(t.Context(), "q", nil))
			f.Run(t, strings.Fields(fmt.Sprintf(limit, "q"))...)
			f.commit(job("q", make([]byte, tooLarge), options("never")...))
			equal(t, f.flush(), 0)
			f.commit(job("q", make([]byte, tooLarge-1), options("later")...))
			equal(t, f.flush(), 0)
			equal(t, f.rows(rejected), []string{"never"})
		})
	}
}

func TestTheLimitOfAnotherQueueSetsNoRowAside(t *testing.T) {
	t.Parallel()
	for _, limit := range []string{"queue update team/full --max-bytes=1000", "quota set team/* --bytes=1000"} {
		t.Run(strings.Fields(limit)[0], func(t *testing.T) {
			f := setUp(t)
			f.Run(t, "queue", "create", "team/full")
			must(f.Client.Submit(t.Context(), "team/full", make([]byte, 1000)))
			f.Run(t, strings.Fields(limit)...)
			f.commit(job("team/full", nil, wharf.ID("input")), job("q", make([]byte, 5000), wharf.After("team/full", "input")))
			equal(t, f.flush(), 0)
			equal(t, f.rows(rejected), nil)
		})
	}
}

func TestNamesDecideOnOneCluster(t *testing.T) {
	f := setUp(t)
	shop, billing := f.as(wharf.Config{Addr: f.Addr}, "shop"), f.as(wharf.Config{Addr: f.Addr}, "billing")
	billing.commit(job("q", nil))
	equal(t, []int{shop.flush(), billing.flush()}, []int{0, 1})
}

func TestAQueueDelaysOnlyItsOwnRowsAndTheirDependents(t *testing.T) {
	f := setUp(t)
	run := func(commands ...string) {
		for _, command := range commands {
			f.Run(t, strings.Fields(command)...)
		}
	}
	run("queue update q --max-packages=1", "queue create sealed", "queue seal sealed", "queue create next",
		"queue create free", "queue create team/q", "quota set team/* --packages=1")
	ordered := f.commit(moreThanABatch...)
	f.commit(job("sealed", nil), job("default/missing", nil, wharf.ID("input")), job("team/q", nil), job("team/q", nil))
	next := f.commit(job("next", nil, wharf.Group("g"), wharf.After("missing", "input")), job("next", nil, wharf.Group("g")))
	free := f.commit(job("free", nil))
	equal(t, f.flush(), 3)
	equal(t, f.submitted("free"), free)

	run("queue update q --max-packages=1000", "queue unseal sealed", "queue create missing", "quota delete team/*")
	f.flush()
	equal(t, f.rows(anyRow), nil)
	equal(t, f.submitted("q"), ordered)
	equal(t, f.submitted("next"), next)
}

func TestPermissionsRejectOnlyARowWithAForbiddenOption(t *testing.T) {
	f := setUp(t)
	admin := filepath.Join(t.TempDir(), "token")
	equal(t, os.WriteFile(admin, []byte(f.Run(t, "token", "generate")), 0o600), nil)
	node := wharftest.StartNode(t, "--admin-token-file", admin)
	node.Run(t, "queue", "create", "q", "--token-file", admin)
	token := node.Run(t, "token", "create", "relay", "--allow=submit:q", "--token-file", admin)

	f = f.as(wharf.Config{Addr: node.Addr, Token: "invalid"}, "")
	ids := f.commit(job("q", nil, wharf.ReplyTo("denied")), job("default/denied", nil), job("q", nil))
	_, err := f.box.Flush(t.Context(), f.db)
	equal(t, status.Code(err), codes.Unauthenticated)
	equal(t, f.as(wharf.Config{Addr: node.Addr, Token: token}, "").flush(), 1)
	equal(t, f.rows(anyRow), ids[:2])
	equal(t, f.rows(rejected), ids[:1])
}

func TestARowReachesOnlyTheClusterOfItsApplication(t *testing.T) {
	shop := setUp(t)
	billing := shop
	billing.Node = wharftest.StartNode(t)
	billing = billing.as(wharf.Config{Addr: billing.Addr}, "")
	billing.Run(t, "queue", "create", "q")
	invoices, orders := billing.commit(moreThanABatch...), shop.commit(job("q", nil))
	shop.flush()
	equal(t, len(shop.log), 1)
	billing.flush()
	equal(t, shop.submitted("q"), orders)
	equal(t, billing.submitted("q"), invoices)
}

func TestARunningRelayWaitsOutFailures(t *testing.T) {
	f := setUp(t)
	ids := f.commit(job("late", nil))
	must(f.db.Exec("ALTER TABLE wharf_outbox RENAME TO away"))
	ctx, stop := context.WithCancel(t.Context())
	done := f.relay(ctx)
	f.awaitLog("cannot relay the outbox")
	must(f.db.Exec("ALTER TABLE away RENAME TO wharf_outbox"))
	f.awaitLog("cannot relay to queue late")
	f.Run(t, "queue", "create", "late")
	f.awaitLog("the relay has recovered")
	stop()
	equal(t, <-done, nil)
	equal(t, f.submitted("late"), ids)
}

func TestAStoppedRelayFinishesItsBatch(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	f := setUp(t).intercepted(func(*wharfv1.SubmitRequest) error { stop(); return nil })
	ids := f.commit(moreThanABatch...)
	equal(t, <-f.relay(ctx), nil)
	equal(t, f.rows(anyRow), ids[100:])
}

func TestARelayThatFailsBeforeDeletingRepeatsNothing(t *testing.T) {
	f := setUp(t)
	db := f.db
	disconnect := sync.OnceFunc(func() {
		must(db.Exec("SELECT pg_terminate_backend(pid, 60000)" + sessions + " AND state = 'idle in transaction'"))
	})
	f = f.intercepted(func(*wharfv1.SubmitRequest) error { disconnect(); return nil })
	ids := f.commit(job("q", nil), job("q", nil))
	_, err := f.box.Flush(t.Context(), db)
	equal(t, err != nil, true)
	equal(t, f.submitted("q"), ids)
	equal(t, f.flush(), 2)
	equal(t, f.submitted("q"), ids)
}

func TestRequestsAreSmallAndAnOutageKeepsOnlyUnconfirmedRows(t *testing.T) {
	f := setUp(t).intercepted(func(request *wharfv1.SubmitRequest) error {
		if size := proto.Size(request); size > 256<<10 {
			t.Errorf("a request has %d bytes", size)
		}
		if request.Packages[0].Id == "last" {
			return status.Error(codes.DataLoss, "outage")
		}
		return nil
	})
	payload := make([]byte, 200_000)
	ids := f.commit(job("q", payload), job("q", payload), job("q", payload, wharf.ID("last")))
	sent, err := f.box.Flush(t.Context(), f.db)
	equal(t, []any{sent, status.Code(err)}, []any{2, codes.DataLoss})
	equal(t, f.rows("error IS NULL"), ids[2:])
}

func TestASecondRelayWaitsForTheFirst(t *testing.T) {
	f := setUp(t)
	ids := f.commit(moreThanABatch...)
	first := must(f.db.Begin())
	must(first.Exec("DELETE FROM wharf_outbox WHERE id <= 100"))
	sent := make(chan int, 1)
	go func() { sent <- f.flush() }()
	for waits := false; !waits; {
		equal(t, len(sent), 0)
		equal(t, f.db.QueryRow("SELECT count(*) > 0"+sessions+" AND wait_event_type = 'Lock'").Scan(&waits), nil)
	}
	equal(t, f.submitted("q"), nil)
	equal(t, first.Commit(), nil)
	equal(t, <-sent, 5)
	equal(t, f.submitted("q"), ids[100:])
}

func TestRowsStayWhileTheClusterIsDown(t *testing.T) {
	f := setUp(t)
	f.timeout = time.Second
	f = f.intercepted(func(*wharfv1.SubmitRequest) error { return status.Error(codes.Unavailable, "down") })
	ids := f.commit(job("q", nil))
	_, err := f.box.Flush(t.Context(), f.db)
	equal(t, errors.Is(err, context.DeadlineExceeded), true)
	equal(t, f.rows("error IS NULL"), ids)
}

func TestAFrozenRelayLosesItsLocks(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the locks to time out")
	}
	f := setUp(t)
	ids := f.commit(job("q", nil), job("not a name", nil), job("not a name", nil))
	// It logs each rejection before it commits, and freezes because nothing reads the second line.
	frozen, ended := f, make(chan error)
	frozen.log = make(logLines)
	frozen = frozen.as(wharf.Config{Addr: f.Addr}, "")
	go func() {
		_, err := frozen.box.Flush(t.Context(), f.db)
		ended <- err
	}()
	frozen.awaitLog("was rejected")
	equal(t, f.flush(), 1)
	frozen.awaitLog("was rejected")
	if err := <-ended; err == nil || errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("PostgreSQL did not end the transaction: %v", err)
	}
	equal(t, f.submitted("q"), ids[:1])
	equal(t, f.rows(anyRow), ids[1:])
}

func TestARelayOnASlowLinkCommitsBeforeItLosesItsLocks(t *testing.T) {
	if testing.Short() {
		t.Skip("takes longer than the locks last")
	}
	const latency = 2 * time.Second
	f := setUp(t).intercepted(func(*wharfv1.SubmitRequest) error { time.Sleep(latency); return nil })
	ids := f.commit(slices.Repeat([]enqueuer{job("q", make([]byte, 140_000))}, 16)...)
	sent, err := f.box.Flush(t.Context(), f.db)
	equal(t, []any{sent, err}, []any{len(ids), nil})
	equal(t, f.submitted("q"), ids)
}

func TestOneUploadCanTakeLongerThanTheLockTimeout(t *testing.T) {
	if testing.Short() {
		t.Skip("takes longer than the locks last")
	}
	const upload = 32 * time.Second // At 1 Mbit/s.
	f := setUp(t)
	f.timeout = 5 * time.Minute
	f = f.intercepted(func(*wharfv1.SubmitRequest) error { time.Sleep(upload); return nil })
	f.Run(t, "queue", "update", "q", "--max-payload=4000000")
	ids := f.commit(job("q", make([]byte, 4_000_000)))
	sent, err := f.box.Flush(t.Context(), f.db)
	equal(t, []any{sent, err}, []any{1, nil})
	equal(t, f.submitted("q"), ids)
	equal(t, f.rows(anyRow), nil)
}

func TestARelayThatFreezesWhileReadingLocksAndRepeatsNothing(t *testing.T) {
	f := setUp(t)
	ids := f.commit(slices.Repeat([]enqueuer{job("q", make([]byte, 200_000))}, 10)...) // More than a socket buffers.
	f.commit(job("not a name", nil))
	frozen, ended := make(chan struct{}), make(chan []any, 1)
	resumed, resume := context.WithCancel(t.Context())
	defer resume()
	config := must(pgx.ParseConfig(f.url))
	config.DialFunc = func(_ context.Context, network, addr string) (net.Conn, error) {
		conn, err := net.Dial(network, addr)
		return &freezingConn{conn, 100_000, sync.OnceFunc(func() { close(frozen); <-resumed.Done() })}, err
	}
	go func() {
		db := stdlib.OpenDB(*config)
		defer db.Close()
		sent, err := f.box.Flush(t.Context(), db)
		ended <- []any{sent, err}
	}()
	<-frozen
	_, err := f.db.Exec("SELECT FROM wharf_outbox FOR UPDATE NOWAIT")
	equal(t, err, nil)
	equal(t, f.flush(), len(ids))
	later := f.commit(job("q", nil))
	resume()
	equal(t, <-ended, []any{1, nil})
	equal(t, f.submitted("q"), append(ids, later...))
	equal(t, len(f.log), 1)
}
