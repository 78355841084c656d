package wharf

import (
	"cmp"
	"context"
	"crypto/rand"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/wharfv1"
)

func TestAnInvalidConfigurationIsRejected(t *testing.T) {
	for problem, config := range map[string]Config{
		"invalid address": {Addr: "a:b"},
		"invalid port":    {Addr: "a:70000"},
		"in plaintext":    {Addr: "localhost,node.invalid", Token: "secret"},
		"printable ASCII": {Token: "a\nb"},
		"is empty":        {TokenFile: os.DevNull},
		"cannot read":     {CAFile: filepath.Join(t.TempDir(), "missing")},
		"no certificate":  {CAFile: os.DevNull},
		"set both":        {CertFile: os.DevNull},
		"not PEM text":    {KeyFile: "-----BEGIN PRIVATE KEY-----"},
		"negative":        {Timeout: -1},
	} {
		config.IgnoreEnvironment = true
		_, err := NewClient(config)
		mentions(t, err, problem)
	}
}

func TestFieldsOverrideTheEnvironment(t *testing.T) {
	t.Setenv("WHARF_ADDR", "https://a.invalid/, [::1]:9,a.invalid:7411")
	t.Setenv("WHARF_TOKEN_FILE", os.DevNull)
	client, err := NewClient(Config{Token: "secret"})
	ok(t, err)
	defer client.Close()
	addrs, fromEnv := client.Addrs()
	equal(t, addrs, []string{"a.invalid:7411", "[::1]:9"})
	equal(t, fromEnv, true)
	t.Setenv("WHARF_TLS", "maybe")
	_, err = NewClient(Config{})
	mentions(t, err, "WHARF_TLS must be true or false")
}

func TestAClientCertificateAuthenticates(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	path := func(name string) string { return filepath.Join(directory, name) }
	run := func(args ...string) {
		command := exec.Command(cmp.Or(os.Getenv("WHARF_BIN"), "wharf"), args...)
		command.Env = testnode.Environ()
		if output, err := command.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
	}
	run("tls", "init", "127.0.0.1", "--dir", path("tls"))
	run("tls", "issue", "--client", "app", "--dir", path("tls"))
	ok(t, os.WriteFile(path("token"), []byte(rand.Text()+rand.Text()), 0o600))
	node := testnode.Start(t, "--tls-dir", path("tls/node-1"), "--admin-token-file", path("token"))
	node.Run(t, "token", "create", "app", "--certificate-only", "--allow", "submit:a", "--ca", path("tls/ca.crt"), "--token-file", path("token"))
	for want, config := range map[Reason]Config{
		"TLS_REQUIRED":     {},
		ErrUnauthenticated: {CAFile: path("tls/ca.crt")},
		ErrQueueNotFound:   {CAFile: path("tls/ca.crt"), CertFile: path("tls/client-app/tls.crt"), KeyFile: path("tls/client-app/tls.key")},
	} {
		config.Addr = node.Addr
		_, err := connect(t, config).Submit(t.Context(), "a", nil)
		errorIs(t, err, want)
	}
}

func TestGeneratedClientsReturnTheErrorsOfTheSDK(t *testing.T) {
	f := setup(t, Config{})
	queues := wharfv1.NewQueueServiceClient(f.Conn())
	_, err := queues.GetQueue(f.ctx, &wharfv1.GetQueueRequest{Name: "missing"})
	errorIs(t, err, ErrQueueNotFound)
	equal(t, status.Code(err), codes.NotFound)
	_, err = queues.GetQueue(f.ctx, &wharfv1.GetQueueRequest{Name: "\xff"})
	equal(t, status.Code(err), codes.InvalidArgument)
}

func TestAnEndedContextSendsNothing(t *testing.T) {
	f := setup(t, Config{})
	ctx, cancel := context.WithTimeout(f.ctx, 0)
	defer cancel()
	_, single := f.Submit(ctx, f.queue, nil, ID("a"))
	_, bulk := f.SubmitMany(ctx, []Submission{NewSubmission(f.queue, nil, ID("a"))})
	for _, err := range []error{single, bulk} {
		errorIs(t, err, context.DeadlineExceeded)
		equal(t, errorAs[*Error](t, err).OutcomeUnknown, false)
	}
	errorIs(t, f.Job(f.queue, "a").Result(f.ctx, nil), ErrJobNotFound)
}

func TestCloseEndsCallsAndWorkers(t *testing.T) {
	f := setup(t, Config{})
	w, started := f.worker(WorkerConfig{}), make(chan struct{})
	Handle(w, f.queue, func(ctx context.Context, _ *Job[any]) error {
		close(started)
		<-ctx.Done()
		return ctx.Err()
	})
	job, ended := f.submit(nil), f.start(w)
	go func() { <-started; f.Close() }()
	errorIs(t, job.Result(f.ctx, nil), ErrClosed)
	errorIs(t, ended(), ErrClosed)
	var last error
	for _, last = range f.Watch(f.ctx, nil) {
	}
	errorIs(t, last, ErrClosed)
}

func TestAWatchEndsWithItsLoop(t *testing.T) {
	f := setup(t, Config{})
	job := f.get(f.submit(nil))
	for event, err := range f.Watch(f.ctx, &wharfv1.WatchRequest{Queue: f.queue, StartRevision: job.CreateRevision}) {
		ok(t, err)
		equal(t, event.Package.Id, job.Id)
		return
	}
	t.Fatal("the watch has ended by itself")
}

func TestAMethodThatTheServerLacksIsNamed(t *testing.T) {
	f := setup(t, Config{})
	err := f.Conn().Invoke(f.ctx, "/wharf.v1.QueueService/Newer", &wharfv1.GetQueueRequest{}, &wharfv1.GetQueueResponse{})
	equal(t, status.Code(err), codes.Unimplemented)
	mentions(t, err, "QueueService/Newer")
}
