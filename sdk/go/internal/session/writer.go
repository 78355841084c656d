package session

import (
	"context"
	"runtime"

	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/transport"
	"wharf.example/wharf/wharfv1"
)

// write sends a stream's requests in order, until ctx ends.
func write(ctx context.Context, stream *transport.Stream, requests <-chan *wharfv1.WorkRequest) {
	for {
		select {
		case first := <-requests:
			if first.GetDone() != nil {
				runtime.Gosched() // Go runs a woken goroutine next, so other handlers have had no turn to finish.
			}
			queued := []*wharfv1.WorkRequest{first}
			for range len(requests) {
				queued = append(queued, <-requests)
			}
			for _, request := range mergeDone(queued) {
				_ = stream.SendMsg(request) // RecvMsg reports the error.
			}
		case <-ctx.Done():
			return
		}
	}
}

// mergeDone joins consecutive Done requests, within the limits of one request. An empty one has its own meaning.
func mergeDone(requests []*wharfv1.WorkRequest) (merged []*wharfv1.WorkRequest) {
	var last *wharfv1.WorkRequest
	var total transport.Weight
	for _, request := range requests {
		completions := request.GetDone().GetCompletions()
		weight := weigh(completions...)
		if into := last.GetDone(); len(into.GetCompletions()) > 0 && len(completions) > 0 && total.Add(weight) {
			into.Completions, last.ReceivedFence = append(into.Completions, completions...), request.ReceivedFence
		} else {
			merged, last, total = append(merged, request), request, weight
		}
	}
	return merged
}

func weigh(completions ...*wharfv1.Completion) (weight transport.Weight) {
	for _, completion := range completions {
		weight.Items += max(1, len(completion.Children))
		weight.Bytes += proto.Size(completion)
	}
	return weight
}
