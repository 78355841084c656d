package outbox

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf"
	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

const requestBytes = 256 << 10 // Below the default limits of proxies.

var (
	rejections = []codes.Code{codes.InvalidArgument, codes.AlreadyExists, codes.NotFound, codes.FailedPrecondition}
	permission = regexp.MustCompile("needs the permission `([\\w-]+):([^`]+)`")
)

// submitAll submits the rows in order, one request at a time. An error is an outage, for which no row is at fault.
// On a slow link it leaves rows to the next batch, so that the confirmed ones are deleted soon.
func (r *relay) submitAll(ctx context.Context, rows []*row) error {
	var request []*row
	size, start := 0, time.Now()
	for _, row := range rows {
		if size += len(row.data); len(request) > 0 && (size > requestBytes || request[len(request)-1].endsRequest()) {
			if err := r.submit(ctx, request); err != nil || time.Since(start) > renewInterval {
				return err
			}
			request, size = nil, len(row.data)
		}
		request = append(request, row)
	}
	return r.submit(ctx, request)
}

// The cluster lets a group continue past a job whose input is missing, but the relay may retry that job.
func (row *row) endsRequest() bool {
	return len(row.job.After) > 0 && (row.job.GroupKey != "" || row.job.UniqueKey != "")
}

// decode reports whether the row holds a job for this relay's cluster.
func (r *relay) decode(row *row) bool {
	mark, text, err := r.destination.foreign(row.data)
	if mark == nil {
		row.rejection = errors.Join(err, proto.Unmarshal(row.data, &row.job))
		return row.rejection == nil
	}
	if !r.foreign[string(mark)] {
		r.foreign[string(mark)] = true
		r.log.Warn("leaving the rows of another application to its own relay", "application", string(text))
	}
	return false
}

func (r *relay) submit(ctx context.Context, rows []*row) error {
	rows = slices.DeleteFunc(slices.Clone(rows), func(row *row) bool { return r.blocked[row.queue] != nil })
	if len(rows) == 0 {
		return nil
	}
	var request wharfv1.SubmitRequest
	for _, row := range rows {
		request.Packages = append(request.Packages, &row.job)
	}
	response, err := wharfv1.NewPackageServiceClient(r.client.Conn()).Submit(ctx, &request)
	if err != nil {
		refusal := fault.From(err)
		if refusal.Code != codes.PermissionDenied && !slices.Contains(rejections, refusal.Code) {
			return err
		}
		if len(rows) == 1 {
			r.refused(rows[0], refusal)
			return nil
		}
		// The request is too large, or one of its jobs made all of it fail.
		if err := r.submit(ctx, rows[:len(rows)/2]); err != nil {
			return err
		}
		return r.submit(ctx, rows[len(rows)/2:])
	}
	if err := fault.Count(len(response.Results), len(rows)); err != nil {
		return err
	}
	for i, result := range response.Results {
		if rows[i].sent = result.Error.GetCode() == 0; !rows[i].sent {
			r.refused(rows[i], fault.From(fault.Item(result.Error)))
		}
	}
	return nil
}

// refused sets the row aside if its job is at fault. Otherwise it blocks the row's queue.
func (r *relay) refused(row *row, refusal *wharf.Error) {
	if r.jobAtFault(row, refusal) {
		row.rejection = refusal
	} else if r.blocked[row.queue] == nil {
		r.blocked[row.queue] = refusal
	}
}

func (r *relay) jobAtFault(row *row, refusal *wharf.Error) bool {
	ownQueue := shortName(cmp.Or(refusal.Metadata["queue"], row.queue)) == row.queue
	switch {
	case ownQueue && (refusal.Reason == "QUEUE_NOT_FOUND" || refusal.Reason == "QUEUE_SEALED"):
		return false
	case refusal.Reason == "QUEUE_FULL" || refusal.Reason == "QUOTA_EXCEEDED":
		return row.neverFits(refusal)
	case refusal.Code == codes.PermissionDenied:
		// Only the message names the permission. It can be one for reply_to, forward_to, after or batch.
		needed := permission.FindStringSubmatch(refusal.Message)
		return needed != nil && (needed[1] != "submit" || shortName(needed[2]) != row.queue)
	}
	inputWaits := slices.ContainsFunc(row.job.After, func(input *wharfv1.PackageRef) bool {
		return r.blocked[shortName(cmp.Or(input.Queue, row.queue))] != nil
	})
	return slices.Contains(rejections, refusal.Code) && !inputWaits
}
