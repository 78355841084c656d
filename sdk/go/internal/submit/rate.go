package submit

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

func isRateLimit(err *fault.Error) bool {
	return err.Reason == "QUOTA_EXCEEDED" && err.Metadata["unit"] == "rate" && err.RetryAfter > 0
}

// canWait reports whether a quota's submit rate allows another attempt in time.
func canWait(err *fault.Error, deadline time.Time) bool {
	return isRateLimit(err) && err.RetryAfter+transport.RetryMargin < time.Until(deadline)
}

// Atomic sends one request. Like Bulk, it waits for a quota's submit rate.
func Atomic(ctx context.Context, conn *transport.Conn, request *wharfv1.SubmitRequest) (*wharfv1.SubmitResponse, error) {
	ctx, cancel := conn.Limit(ctx, proto.Size(request))
	defer cancel()
	deadline, _ := ctx.Deadline()
	for unknown := false; ; {
		response, err := wharfv1.NewPackageServiceClient(conn).Submit(ctx, request)
		if err == nil {
			return response, nil
		}
		e := fault.From(err)
		unknown = unknown || e.OutcomeUnknown
		if e.OutcomeUnknown = unknown; !canWait(e, deadline) {
			return nil, e
		}
		transport.Sleep(ctx, e.RetryAfter)
	}
}
