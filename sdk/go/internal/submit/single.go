// Package submit sends packages: those of concurrent callers in shared requests, and long lists over a stream.
// Every package has an id, so sending it again is safe.
package submit

import (
	"context"
	"time"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

// Result is the outcome of one package.
type Result = transport.Result[*wharfv1.SubmitResult]

// Coalescer submits single packages.
type Coalescer = transport.Coalescer[*wharfv1.NewPackage, *wharfv1.SubmitResult]

// NewCoalescer returns a Coalescer for the connection.
func NewCoalescer(conn *transport.Conn) *Coalescer {
	send := func(ctx context.Context, patience time.Duration, packages []*wharfv1.NewPackage) ([]Result, error) {
		return unary(ctx, conn, patience, packages)
	}
	return &Coalescer{Conn: conn, Send: send}
}

func unary(ctx context.Context, conn *transport.Conn, patience time.Duration, packages []*wharfv1.NewPackage) ([]Result, error) {
	call := transport.Call{Method: wharfv1.PackageService_Submit_FullMethodName, Patience: patience}
	var response wharfv1.SubmitResponse
	if err := conn.Once(ctx, call, &wharfv1.SubmitRequest{Packages: packages}, &response); err != nil {
		return nil, err
	}
	return convert(response.Results, len(packages))
}

func convert(answers []*wharfv1.SubmitResult, count int) ([]Result, error) {
	results := make([]Result, len(answers))
	for i, answer := range answers {
		results[i] = Result{Value: answer, Err: fault.Item(answer.Error)}
	}
	return results, fault.Count(len(answers), count)
}
