package wharf

import (
	"cmp"
	"crypto/tls"
	"errors"
	"os"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/submit"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

const defaultTimeout = 30 * time.Second

// Config says how to reach a cluster. An empty field defaults to the environment variable that it names. Files are
// read again when they change.
type Config struct {
	// Addr lists the nodes as host:port, separated by commas. WHARF_ADDR, or else 127.0.0.1:7411.
	Addr string
	// Token is a bearer token. WHARF_TOKEN.
	Token string
	// TokenFile holds the token, and takes precedence. WHARF_TOKEN_FILE.
	TokenFile string
	// CAFile has the trusted certificates in PEM format, and enables TLS. WHARF_CA.
	CAFile string
	// CertFile and KeyFile have a client certificate, and enable TLS. WHARF_CERT and WHARF_KEY.
	CertFile, KeyFile string
	// TLS enables TLS with these settings, instead of the files that the environment names. An https:// address or
	// WHARF_TLS=true enables it with the system's roots.
	TLS *tls.Config
	// InsecureToken allows the token on plaintext connections beyond loopback. WHARF_INSECURE_TOKEN.
	InsecureToken bool
	// IgnoreEnvironment turns off the defaults above.
	IgnoreEnvironment bool
	// DisableFollowLeader keeps the client from connecting to the leader's advertised address, which saves a hop.
	DisableFollowLeader bool
	// Timeout limits a call and its retries if the context has no deadline. It does not apply to waits. Default: 30 seconds.
	Timeout time.Duration
	// Middleware runs in order for each submitted job, including the children of this client's workers.
	Middleware []SubmitMiddleware
	// TracerProvider creates the spans of submits and attempts. Default: OpenTelemetry's global one.
	TracerProvider trace.TracerProvider
}

// Client is a connection to a cluster. It is safe for concurrent use, so share one in a process.
type Client struct {
	config   Config
	conn     *transport.Conn
	packages wharfv1.PackageServiceClient
	submits  *submit.Coalescer
	tracer   trace.Tracer
}

// NewClient checks the configuration. The client connects on first use.
func NewClient(config Config) (*Client, error) {
	resolved, err := config.resolve()
	if err != nil {
		return nil, err
	}
	conn, err := transport.New(resolved)
	if err != nil {
		return nil, err
	}
	return &Client{
		config: config, conn: conn, packages: wharfv1.NewPackageServiceClient(conn), submits: submit.NewCoalescer(conn),
		tracer: newTracer(config.TracerProvider),
	}, nil
}

// Conn returns the connection for the generated clients, as in wharfv1.NewQueueServiceClient(client.Conn()).
//
// Unary calls fail over to other nodes. After an unknown outcome, only those that are known to be idempotent are
// repeated. A stream that breaks is not reopened. Errors have the type [*Error].
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }

// Addrs returns the configured addresses as host:port, and whether they were left to the environment.
func (c *Client) Addrs() (addrs []string, fromEnv bool) {
	return c.conn.Seeds(), c.config.Addr == "" && !c.config.IgnoreEnvironment
}

// Close ends all calls with [ErrClosed], and closes the connections. Stop the client's workers first.
func (c *Client) Close() error {
	c.conn.Close()
	return nil
}

func (c Config) resolve() (_ transport.Config, err error) {
	env := os.Getenv
	if c.IgnoreEnvironment {
		env = func(string) string { return "" }
	}
	flag := func(name string) bool {
		switch value := strings.ToLower(strings.TrimSpace(env(name))); value {
		case "true", "1", "yes", "on":
			return true
		case "false", "0", "no", "off", "":
		default:
			err = errors.Join(err, fault.Invalid("%s must be true or false, not %q", name, value))
		}
		return false
	}
	if c.Timeout < 0 {
		err = fault.Invalid("Timeout must not be negative, but is %v", c.Timeout)
	}
	if c.Token+c.TokenFile == "" {
		c.Token, c.TokenFile = env("WHARF_TOKEN"), env("WHARF_TOKEN_FILE")
	}
	if c.TLS == nil {
		c.CAFile, c.CertFile, c.KeyFile = cmp.Or(c.CAFile, env("WHARF_CA")), cmp.Or(c.CertFile, env("WHARF_CERT")), cmp.Or(c.KeyFile, env("WHARF_KEY"))
		if flag("WHARF_TLS") {
			c.TLS = &tls.Config{}
		}
	}
	c.InsecureToken = c.InsecureToken || flag("WHARF_INSECURE_TOKEN")
	return transport.Config{
		Addr: cmp.Or(c.Addr, env("WHARF_ADDR")), Token: c.Token, TokenFile: c.TokenFile, InsecureToken: c.InsecureToken,
		CAFile: c.CAFile, CertFile: c.CertFile, KeyFile: c.KeyFile, TLS: c.TLS,
		FollowLeader: !c.DisableFollowLeader, Timeout: cmp.Or(c.Timeout, defaultTimeout),
	}, err
}
