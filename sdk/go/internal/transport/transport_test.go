package transport

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

func TestOnlySafeRequestsAreRepeatedAfterAnUnknownOutcome(t *testing.T) {
	for _, c := range []struct {
		method   string
		request  any
		attempts int
		unknown  bool
	}{
		{"GetQueue", &wharfv1.GetQueueRequest{}, 3, false},
		{"Submit", &wharfv1.SubmitRequest{Packages: []*wharfv1.NewPackage{{Id: "a"}}}, 3, true},
		{"Submit", &wharfv1.SubmitRequest{Packages: []*wharfv1.NewPackage{{Id: "a"}, {}}}, 2, true},
		{"CancelPackage", &wharfv1.CancelPackageRequest{}, 3, true},
		{"CancelPackage", &wharfv1.CancelPackageRequest{IfRevision: new(uint64(0))}, 2, true},
		{"CreateQueue", &wharfv1.CreateQueueRequest{}, 2, true},
		{"OpenBatch", &wharfv1.OpenBatchRequest{Name: "a"}, 3, true},
		{"PurgePackages", &wharfv1.PurgePackagesRequest{}, 2, true},
	} {
		errs := []error{fault.New(codes.Unavailable, "NO_LEADER", "refused"), status.Error(codes.Unavailable, "reset"), fault.Invalid("final")}
		attempts := 0
		err := new(Conn).retry(t.Context(), effectOf(c.method, c.request), func(time.Duration) error { attempts++; return errs[attempts-1] })
		if attempts != c.attempts || fault.From(err).OutcomeUnknown != c.unknown {
			t.Errorf("%+v: got %v after %d attempts", c, err, attempts)
		}
	}
}

func TestALoneCallerCanGiveUpWithoutAffectingLaterOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		coalescer := Coalescer[int, int]{Conn: &Conn{ctx: t.Context(), current: &link{}, reloadedAt: time.Now()}}
		coalescer.Send = func(ctx context.Context, _ time.Duration, items []int) ([]Result[int], error) {
			if items[0] == 0 {
				<-ctx.Done()
				return nil, Interrupted(ctx, true)
			}
			return []Result[int]{{Value: items[0]}}, nil
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := coalescer.Do(ctx, 0, Weight{Items: 1}); !errors.Is(err, context.DeadlineExceeded) || !fault.From(err).OutcomeUnknown {
			t.Errorf("got %v, want a timeout with an unknown outcome", err)
		}
		if value, err := coalescer.Do(t.Context(), 1, Weight{Items: 1}); value != 1 || err != nil || coalescer.senders != 0 {
			t.Errorf("got %d and %v, and %d senders remain", value, err, coalescer.senders)
		}
	})
}

func TestCallersShareARequestButNotTheirFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const impatient, withdrawn, invalid, callers = 1, 10, 11, 20
		gate, sizes := make(chan struct{}), make(chan int, 2*callers)
		coalescer := Coalescer[int, int]{Conn: &Conn{ctx: t.Context(), current: &link{}, reloadedAt: time.Now()}}
		coalescer.Send = func(_ context.Context, _ time.Duration, items []int) ([]Result[int], error) {
			<-gate
			if sizes <- len(items); slices.Contains(items, invalid) {
				return nil, fault.Invalid("invalid")
			}
			return []Result[int]{{Value: items[0]}}, nil
		}
		for i := range callers {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			leaves := i == impatient || i == withdrawn
			go func() {
				value, err := coalescer.Do(ctx, i, Weight{Items: 1})
				if errors.Is(err, context.Canceled) != leaves || fault.Is(err, fault.Client) != (i == invalid) ||
					err == nil && value != i || err != nil && fault.From(err).OutcomeUnknown != (i == impatient) {
					t.Errorf("caller %d got %d and %v", i, value, err)
				}
			}()
			if synctest.Wait(); leaves {
				cancel()
			}
		}
		close(gate)
		synctest.Wait()
		largest := 0
		for range len(sizes) {
			largest = max(largest, <-sizes)
		}
		if want := callers - maxRequests - 1; largest != want {
			t.Errorf("the shared request had %d items, want %d", largest, want)
		}
	})
}

func TestOnlyAnAddressThatItsNodeAloneAdvertisesIsDirect(t *testing.T) {
	members := []*wharfv1.Member{{Node: 1, ClientAddr: "a:1"}, {Node: 2, ClientAddr: "b:1"}, {Node: 3, ClientAddr: "b:1"}}
	for _, c := range []struct {
		node   uint64
		addr   string
		direct bool
	}{{1, "a:1", true}, {2, "a:1", false}, {2, "b:1", false}, {1, "balancer:1", false}} {
		if got := (answer{addr: c.addr, status: &wharfv1.GetStatusResponse{Node: c.node, Members: members}}).direct(); got != c.direct {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestUploadsShareALinkThatClosesWithTheMainOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &Conn{ctx: t.Context(), identity: &identity{transport: insecure.NewCredentials()}}
		main := c.newLink("127.0.0.1:0", connectLimit) // It connects only for a stream.
		pick := func(method string) *link {
			synctest.Wait()
			c.mu.Lock()
			defer c.mu.Unlock()
			return main.withCapacity(method)
		}
		const complete, work = wharfv1.WorkerService_CompletePackage_FullMethodName, wharfv1.WorkerService_Work_FullMethodName
		if uploads := pick(complete); uploads == main || pick(complete) != uploads || pick(work) != main {
			t.Error("completions must share one link, and leave the main one to the session")
		}
		c.mu.Lock()
		main.retire()
		c.mu.Unlock()
		c.goroutines.Wait()
	})
}
