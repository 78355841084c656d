package submit

import (
	"cmp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// entry is one package of a bulk submit.
//
// It must not overtake an earlier one that has the same group or unique key in its queue, or on which it depends.
// The server enforces this within a request, and the client across requests.
type entry struct {
	Result
	pkg     *wharfv1.NewPackage
	bytes   int
	follows []*entry
	request uint64 // The request in flight that has it, or 0.
	unknown bool   // An attempt may have been applied.
	ended   bool
	blocker error // The caller may submit it again after this error, so its followers must fail too.
}

func newEntries(packages []*wharfv1.NewPackage) []*entry {
	type key struct{ kind, queue, name string }
	entries, latest := make([]*entry, len(packages)), map[key]*entry{}
	keyOf := func(kind, queue, name string) key { return key{kind, strings.TrimPrefix(queue, "default/"), name} }
	indexed := 0 // Ids are indexed only once a package has dependencies.
	for i, p := range packages {
		e := &entry{pkg: p, bytes: proto.Size(p)}
		follow := func(k key) {
			if earlier := latest[k]; earlier != nil {
				e.follows = append(e.follows, earlier)
			}
		}
		for _, k := range []key{keyOf("group", p.Queue, p.GroupKey), keyOf("unique", p.Queue, p.UniqueKey)} {
			if k.name != "" {
				follow(k)
				latest[k] = e
			}
		}
		for _, ref := range p.After {
			for ; indexed < i; indexed++ {
				latest[keyOf("id", packages[indexed].Queue, packages[indexed].Id)] = entries[indexed]
			}
			follow(keyOf("id", cmp.Or(ref.Queue, p.Queue), ref.Id))
		}
		entries[i] = e
	}
	return entries
}

// mayJoin reports whether the entry's turn has come. If it follows one that blocks it, it fails instead of joining.
func (e *entry) mayJoin(request uint64) bool {
	for _, earlier := range e.follows {
		if earlier.blocker != nil {
			err := fault.From(earlier.blocker)
			if err.OutcomeUnknown {
				err = fault.New(codes.Unavailable, fault.Client, "an earlier package that this one must follow was not confirmed")
			}
			e.end(Result{Err: err})
			return true
		}
		if !earlier.ended && earlier.request != request {
			return false
		}
	}
	return true
}

func (e *entry) end(result Result) {
	e.Result, e.ended = result, true
	if result.Err == nil {
		return
	}
	err := fault.From(result.Err)
	err.OutcomeUnknown = e.unknown
	if e.Err = err; err.Transient() || err.RetryAfter > 0 || e.unknown && err.Code != codes.InvalidArgument {
		e.blocker = err
	}
	// An invalid package in between does not free its followers from an earlier failure.
	for _, earlier := range e.follows {
		if e.blocker == nil {
			e.blocker = earlier.blocker
		}
	}
}
