package main

import (
	"context"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

const (
	maxMessageBytes = 16 << 20
	attemptTimeout  = 4 * time.Second
	retryDelay      = 100 * time.Millisecond
	retryFor        = 30 * time.Second
)

// cluster is a connection for generated clients that retries on the next node. Use it only for calls that are safe to
// repeat: a worker's calls, reads, and submits with an id.
type cluster struct {
	nodes   []*grpc.ClientConn
	current atomic.Int32
}

// connect reads WHARF_ADDR, WHARF_CA and WHARF_TOKEN_FILE.
func connect() (*cluster, error) {
	addresses := os.Getenv("WHARF_ADDR")
	if addresses == "" {
		return nil, errors.New("set WHARF_ADDR to the nodes' HOST:PORT, separated by commas")
	}
	transport := grpc.WithInsecure()
	if ca := os.Getenv("WHARF_CA"); ca != "" {
		tls, err := credentials.NewClientTLSFromFile(ca, "")
		if err != nil {
			return nil, err
		}
		transport = grpc.WithTransportCredentials(tls)
	}
	options := []grpc.DialOption{transport, grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes))}
	if path := os.Getenv("WHARF_TOKEN_FILE"); path != "" {
		options = append(options, grpc.WithPerRPCCredentials(tokenFile(path)))
	}
	c := &cluster{}
	for _, address := range strings.Split(addresses, ",") {
		node, err := grpc.Dial(address, options...)
		if err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, node)
	}
	return c, nil
}

func (c *cluster) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	for start := time.Now(); ; time.Sleep(retryDelay) {
		node := c.current.Load()
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := c.nodes[node].Invoke(attempt, method, request, response, options...)
		cancel()
		if !temporary(err) || ctx.Err() != nil || time.Since(start) > retryFor {
			return err
		}
		c.current.CompareAndSwap(node, (node+1)%int32(len(c.nodes)))
	}
}

func (c *cluster) NewStream(
	ctx context.Context, stream *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return c.nodes[c.current.Load()].NewStream(ctx, stream, method, options...)
}

// tokenFile is read for every call, so that a rotated token needs no restart.
type tokenFile string

func (path tokenFile) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token, err := os.ReadFile(string(path))
	return map[string]string{"authorization": "Bearer " + strings.TrimSpace(string(token))}, err
}

func (tokenFile) RequireTransportSecurity() bool { return true }

func temporary(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Aborted, codes.Internal, codes.Canceled:
		return true
	}
	return false
}

// reason returns Wharf's reason for an error, such as "LEASE_LOST", or "" if the error has none.
func reason(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "wharf" {
			return info.Reason
		}
	}
	return ""
}
