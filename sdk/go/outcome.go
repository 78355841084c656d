package wharf

import (
	"time"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

// ErrSuspended matches the errors that end a run without failing it or counting an attempt: those of an unfinished
// wait, [Snooze], [PauseGroup] and [ContinueAs]. Return them unchanged, or wrap them with %w.
var ErrSuspended = attempt.ErrSuspended

// Permanent marks an error that makes the job DEAD without further attempts. It returns nil if err is nil.
func Permanent(err error) error { return annotate(attempt.Failure{Err: err, Permanent: true}) }

// RetryAfter replaces the backoff after this failure, which still counts as an attempt. It returns nil if err is nil.
func RetryAfter(delay time.Duration, err error) error {
	return annotate(attempt.Failure{Err: err, Delay: &delay})
}

// WithCode gives an error the code that is stored with the failure. It returns nil if err is nil.
func WithCode(code string, err error) error { return annotate(attempt.Failure{Err: err, Code: code}) }

func annotate(failure attempt.Failure) error {
	if failure.Err == nil {
		return nil
	}
	return &failure
}

// Snooze returns the error with which a handler has its job delivered again later.
func Snooze(delay time.Duration) error { return attempt.Snooze(delay) }

// PauseGroup returns the error with which a handler pauses its job's group, or the queue if the job has no group.
// The job keeps its place.
func PauseGroup(duration time.Duration) error {
	return &attempt.Control{Outcome: func() attempt.Outcome {
		return attempt.Outcome{Pause: &wharfv1.ReleaseAndPauseRequest{Duration: attempt.Duration(max(duration, time.Millisecond))}}
	}}
}

// ContinueAs returns the error with which a handler starts its job again with new arguments, and without its steps.
// The job keeps its id, its kind, and its unread messages and signals.
func ContinueAs(args any) error {
	content, err := encode(args)
	if err != nil {
		return Permanent(attempt.Failf("STEP_INVALID", "cannot encode the arguments of ContinueAs: %v", err))
	}
	return &attempt.Control{Outcome: func() attempt.Outcome {
		return attempt.Outcome{Continue: &wharfv1.ContinuePackageRequest{Payload: content.Data, ContentType: content.ContentType}}
	}}
}
