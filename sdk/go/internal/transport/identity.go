package transport

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"wharf.example/wharf/internal/fault"
)

const reloadInterval = time.Second

// identity is one version of the token and the TLS files.
type identity struct {
	files     credentialFiles
	token     string
	transport credentials.TransportCredentials
}

type credentialFiles struct{ token, ca, cert, key string }

// loadIdentity returns previous if no file has changed.
func loadIdentity(config *Config, previous *identity) (*identity, error) {
	var err error
	read := func(option, path string) string {
		if path == "" {
			return ""
		}
		data, failure := os.ReadFile(path)
		if strings.Contains(path, "-----BEGIN ") { // An error with the path would print a private key.
			err = fault.Invalid("%s must be a path, not PEM text", option)
		} else if failure != nil {
			err = fault.Invalid("cannot read %s: %v", option, failure)
		}
		return string(data)
	}
	files := credentialFiles{
		token: read("TokenFile (WHARF_TOKEN_FILE)", config.TokenFile),
		ca:    read("CAFile (WHARF_CA)", config.CAFile),
		cert:  read("CertFile (WHARF_CERT)", config.CertFile),
		key:   read("KeyFile (WHARF_KEY)", config.KeyFile),
	}
	if err != nil || previous != nil && previous.files == files {
		return previous, err
	}
	id := &identity{files: files, token: strings.TrimSpace(config.Token), transport: insecure.NewCredentials()}
	if config.TokenFile != "" {
		if id.token = strings.TrimSpace(files.token); id.token == "" {
			return nil, fault.Invalid("the token file %s is empty", config.TokenFile)
		}
	}
	if strings.ContainsFunc(id.token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, fault.Invalid("the token must be printable ASCII without spaces")
	}
	if config.secure() {
		id.transport, err = files.tls(config)
	}
	return id, err
}

func (f credentialFiles) tls(config *Config) (credentials.TransportCredentials, error) {
	settings := &tls.Config{}
	if config.TLS != nil {
		settings = config.TLS.Clone()
	}
	if config.CAFile != "" {
		settings.RootCAs = x509.NewCertPool()
		if !settings.RootCAs.AppendCertsFromPEM([]byte(f.ca)) {
			return nil, fault.Invalid("the CA file %s has no certificate in PEM format", config.CAFile)
		}
	}
	if (config.CertFile == "") != (config.KeyFile == "") {
		return nil, fault.Invalid("set both CertFile (WHARF_CERT) and KeyFile (WHARF_KEY), or neither")
	}
	if config.CertFile != "" {
		pair, err := tls.X509KeyPair([]byte(f.cert), []byte(f.key))
		if err != nil {
			return nil, fault.Invalid("cannot use %s with %s: %v", config.CertFile, config.KeyFile, err)
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return credentials.NewTLS(settings), nil
}

// reload replaces the connections if the files have changed. The last valid set stays in use, because a renewal
// writes one file at a time. The caller holds mu.
func (c *Conn) reload() {
	c.reloadedAt = time.Now()
	if id, err := loadIdentity(&c.config, c.identity); err == nil && id != c.identity {
		c.identity = id
		for _, l := range c.links {
			l.retire()
		}
	}
}
