package submit

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// The server applies requests in any order. Within one, a temporary refusal also refuses the rest of the group.
func TestNoPackageOvertakesItsGroup(t *testing.T) {
	refusals := []error{fault.New(codes.Unavailable, "NO_LEADER", ""), &fault.Error{Code: codes.ResourceExhausted, RetryAfter: time.Second}}
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		var packages []*wharfv1.NewPackage
		valid := map[string][]*wharfv1.NewPackage{}
		for range 30 {
			p := &wharfv1.NewPackage{GroupKey: fmt.Sprint(random.IntN(3)), Kind: "invalid"}
			if packages = append(packages, p); random.IntN(4) > 0 {
				p.Kind, valid[p.GroupKey] = "", append(valid[p.GroupKey], p)
			}
		}
		apply := func(request batch) (results []Result) {
			refused := map[string]error{}
			for _, p := range request.packages {
				if p.Kind == "invalid" {
					results = append(results, Result{Err: fault.Invalid("")})
					continue
				}
				if refused[p.GroupKey] == nil && random.IntN(5) == 0 {
					refused[p.GroupKey] = refusals[random.IntN(5)/4]
				}
				if results = append(results, Result{Err: refused[p.GroupKey]}); refused[p.GroupKey] == nil {
					if valid[p.GroupKey][0] != p {
						t.Fatalf("seed %d: package %d has overtaken another", seed, slices.Index(packages, p))
					}
					valid[p.GroupKey] = valid[p.GroupKey][1:]
				}
			}
			return results
		}
		b := &bulk{progress: func() {}}
		for pending := newEntries(packages); len(pending) > 0; pending = slices.DeleteFunc(pending, func(e *entry) bool { return e.ended }) {
			var inFlight []batch
			b.maxItems = 1 + random.IntN(6)
			for next, rest := b.take(pending, 1); len(next.entries) > 0; next, rest = b.take(rest, uint64(len(inFlight)+1)) {
				inFlight = append(inFlight, next)
			}
			for _, i := range random.Perm(len(inFlight)) {
				_ = b.answer(inFlight[i], apply(inFlight[i]))
			}
		}
	}
}
