package wharf

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"wharf.example/wharf/internal/testnode"
)

// proxy forwards HTTP/2 to a node, except for the methods to which refuse gives an HTTP status.
func (f *fixture) proxy(refuse func(method string) int) *httptest.Server {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	upstream := &http.Transport{Protocols: &protocols}
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.node.Addr})
	forward.Transport, forward.ErrorLog = upstream, log.New(f.t.Output(), "proxy: ", 0)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if code := refuse(path.Base(r.URL.Path)); code != 0 {
			http.Error(w, "refused by the proxy", code)
		} else {
			forward.ServeHTTP(w, r)
		}
	}))
	server.Config.Protocols = &protocols
	server.Start()
	f.t.Cleanup(func() { server.Close(); upstream.CloseIdleConnections() })
	return server
}

func (f *fixture) through(proxies ...*httptest.Server) *Client {
	var addrs []string
	for _, proxy := range proxies {
		addrs = append(addrs, proxy.URL)
	}
	return connect(f.t, Config{Addr: strings.Join(addrs, ","), DisableFollowLeader: true})
}

// logged returns a logger, and a function that waits until it has written a text.
func (f *fixture) logged() (*slog.Logger, func(text string)) {
	lines := make(logLines, 10_000)
	return slog.New(slog.NewTextHandler(lines, &slog.HandlerOptions{Level: slog.LevelDebug})), func(text string) {
		f.t.Helper()
		for line := ""; !strings.Contains(line, text); {
			select {
			case line = <-lines:
				fmt.Fprint(f.t.Output(), line)
			case <-f.ctx.Done():
				f.t.Fatalf("%q was not logged", text)
			}
		}
	}
}

// running starts a worker whose end also ends the test's waits.
func (f *fixture) running(w *Worker) {
	ctx, cancel := context.WithCancelCause(f.ctx)
	f.ctx = ctx
	ended := f.start(w)
	go func() { cancel(ended()) }()
}

func TestAWorkerOutlastsAnyResponseOfAProxy(t *testing.T) {
	for _, code := range []int{200, 401, 403, 404, 500} {
		t.Run(fmt.Sprint(code), func(t *testing.T) {
			f := setup(t, Config{})
			var mu sync.Mutex
			var refused map[string]bool // From the outage on, the first call of each method is refused.
			proxy := f.proxy(func(method string) int {
				mu.Lock()
				defer mu.Unlock()
				if refused == nil || refused[method] {
					return 0
				}
				refused[method] = true
				return code
			})
			w := NewWorker(f.through(proxy), f.worker(WorkerConfig{}).config)
			Handle(w, f.queue, func(ctx context.Context, job *Job[any]) error {
				if _, err := Step(ctx, "outage", func(context.Context) (int, error) {
					mu.Lock()
					refused = map[string]bool{}
					mu.Unlock()
					proxy.CloseClientConnections()
					return 0, job.SaveCheckpoint(ctx, []byte("saved"))
				}); err != nil {
					return err
				}
				if job.Redeliveries == 0 {
					return Snooze(0)
				}
				return job.SetResult([]int{job.Attempt, job.Redeliveries})
			})
			f.running(w)
			resultIs(f, f.submit(nil), []int{1, 1})
		})
	}
}

func TestAProxyThatRefusesFromTheStartIsAnErrorUnlessAnotherServes(t *testing.T) {
	f := setup(t, Config{})
	refusing, serving := f.proxy(func(string) int { return 401 }), f.proxy(func(string) int { return 0 })
	client := f.through(refusing)
	_, err := client.Submit(f.ctx, f.queue, nil)
	equal(t, status.Code(err), codes.Unauthenticated)
	w := NewWorker(client, WorkerConfig{})
	Handle(w, f.queue, sum)
	equal(t, status.Code(w.Run(f.ctx)), codes.Unauthenticated)
	_, err = f.through(refusing, serving).Submit(f.ctx, f.queue, nil)
	ok(t, err)
}

func TestAProxyThatRefusesIsNotUsedWhileAnotherMayAnswer(t *testing.T) {
	f := setup(t, Config{})
	var searches atomic.Int32
	searchedTwice, answer := context.WithCancel(f.ctx)
	defer answer()
	refusing := f.proxy(func(method string) int {
		if method != "GetStatus" || searches.Add(1) > 1 {
			answer()
		}
		return 401
	})
	slow := f.proxy(func(string) int { <-searchedTwice.Done(); return 0 })
	_, err := f.through(refusing, slow).Submit(f.ctx, f.queue, nil)
	ok(t, err)
}

// secured is a fixture whose node requires tokens.
type secured struct {
	*fixture
	directory string
}

func setupSecured(t *testing.T) secured {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	f := secured{&fixture{t: t, ctx: ctx, queue: "jobs"}, t.TempDir()}
	admin := f.write("admin", rand.Text()+rand.Text())
	f.node = testnode.Start(t, "--admin-token-file", admin)
	f.Client = connect(t, Config{Addr: f.node.Addr, TokenFile: admin})
	f.create(f.queue)
	f.node.Run(t, "cluster", "set", longGrace, "--token-file", admin)
	return f
}

func (f secured) write(name, token string) string {
	file := filepath.Join(f.directory, name)
	ok(f.t, os.WriteFile(file, []byte(token), 0o600))
	return file
}

func (f secured) token(args ...string) string {
	return f.node.Run(f.t, append([]string{"token", "--token-file", filepath.Join(f.directory, "admin")}, args...)...)
}

func TestAWorkerWaitsForTheRenewalOfItsTokenFile(t *testing.T) {
	f := setupSecured(t)
	file := f.write("app", f.token("create", "app", "--allow", "work:*"))
	logger, await := f.logged()
	w := NewWorker(connect(t, Config{Addr: f.node.Addr, TokenFile: file}), WorkerConfig{Logger: logger})
	renewed := make(chan struct{})
	Handle(w, f.queue, func(ctx context.Context, job *Job[any]) error {
		job.Logger().Info("started")
		select {
		case <-renewed:
		case <-ctx.Done():
		}
		return job.SetResult(job.Redeliveries)
	})
	HandleBatch(w, "missing", BatchConfig{}, func(context.Context, []*Job[any]) error { return nil }) // It never has a session.
	job := f.submit(nil)
	f.running(w)
	await("started")
	token := f.token("rotate", "app", "--overlap", "1s")
	await("has expired")

	late := NewWorker(w.client, WorkerConfig{})
	Handle(late, f.queue, sum)
	errorIs(t, late.Run(f.ctx), Reason("TOKEN_EXPIRED"))

	f.write("app", token)
	close(renewed)
	resultIs(f.fixture, job, 0)
}

func TestOnlyAnAcceptedClientWaitsForTheRenewalOfItsTokenFile(t *testing.T) {
	f := setupSecured(t)
	config := Config{Addr: f.node.Addr, TokenFile: f.write("app", f.token("create", "app", "--allow", "submit,read:*"))}
	client := connect(t, config)
	job, err := client.Submit(f.ctx, f.queue, nil)
	ok(t, err)
	token := f.token("rotate", "app", "--overlap", "1s")
	for f.ctx.Err() == nil && !errors.Is(err, Reason("TOKEN_EXPIRED")) {
		ctx, cancel := context.WithTimeout(f.ctx, time.Second)
		_, err = job.Get(ctx)
		cancel()
	}
	errorIs(t, err, context.DeadlineExceeded)

	errs := make(chan error, 2)
	go func() { _, err := client.Submit(f.ctx, f.queue, nil); errs <- err }()
	go func() { _, err := client.SubmitMany(f.ctx, []Submission{NewSubmission(f.queue, nil)}); errs <- err }()
	_, err = connect(t, config).Submit(f.ctx, f.queue, nil)
	errorIs(t, err, Reason("TOKEN_EXPIRED"))
	ok(t, f.ctx.Err())
	f.write("app", token)
	ok(t, errors.Join(<-errs, <-errs))
}

func TestAWorkerEndsWithATokenThatCannotBeRenewed(t *testing.T) {
	for want, command := range map[Reason][]string{"TOKEN_EXPIRED": {"rotate", "app", "--overlap", "1s"}, ErrUnauthenticated: {"revoke", "app"}} {
		t.Run(string(want), func(t *testing.T) {
			f := setupSecured(t)
			config := Config{Addr: f.node.Addr, Token: f.token("create", "app", "--allow", "work:*")}
			if want == ErrUnauthenticated {
				config.TokenFile = f.write("app", config.Token)
			}
			w := NewWorker(connect(t, config), WorkerConfig{})
			Handle(w, f.queue, sum)
			ended := f.start(w)
			resultIs(f.fixture, f.submit(add{1, 2}), 3)
			f.token(command...)
			errorIs(t, ended(), want)
		})
	}
}
