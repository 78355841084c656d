package wharf

import (
	"fmt"
	"slices"

	"wharf.example/wharf/internal/fault"
	"wharf.example/wharf/wharfv1"
)

// Error is a failed request, with the fields Code, Reason, Message, Metadata, RetryAfter and OutcomeUnknown.
//
// If OutcomeUnknown is set, the request may have taken effect. To repeat such a submit safely, pass Metadata["id"] to
// [ID]. [errors.Is] matches the reason, and the context's error if that has ended the request.
type Error = fault.Error

// Reason is the cause of an [Error]. Any of the server's reasons can be tested, as in
// errors.Is(err, wharf.Reason("MAILBOX_FULL")).
type Reason = fault.Reason

// Common reasons.
const (
	ErrQueueNotFound   Reason = "QUEUE_NOT_FOUND"
	ErrQueueFull       Reason = "QUEUE_FULL"
	ErrQueueSealed     Reason = "QUEUE_SEALED"
	ErrQuotaExceeded   Reason = "QUOTA_EXCEEDED"
	ErrIDConflict      Reason = "ID_CONFLICT"       // The id belongs to a job with other content.
	ErrJobNotFound     Reason = "PACKAGE_NOT_FOUND" // It was never submitted, or has been forgotten.
	ErrAlreadyFinished Reason = "ALREADY_FINISHED"
	ErrResultEvicted   Reason = "RESULT_EVICTED" // The job was completed, but its result is no longer stored.
	ErrLeaseLost       Reason = "LEASE_LOST"     // Also the context.Cause of a handler whose job was cancelled or reassigned.
	ErrUnauthenticated Reason = "UNAUTHENTICATED"
	ErrDenied          Reason = "DENIED"
	ErrUnreachable     Reason = "UNREACHABLE"
	ErrTLSFailed       Reason = "TLS_FAILED"
	ErrClosed          Reason = "CLOSED" // The client is closed.
)

// BulkError reports the jobs of [Client.SubmitMany] that were not confirmed.
type BulkError struct {
	// Errors has an entry for each submission, which is nil if that was accepted.
	Errors []error
}

func (e *BulkError) Error() string {
	failed := e.Unwrap()
	text := fmt.Sprintf("%d of %d jobs were not confirmed", len(failed), len(e.Errors))
	if len(failed) > 0 {
		text += "; the first: " + failed[0].Error()
	}
	return text
}

// Unwrap returns the errors that are not nil.
func (e *BulkError) Unwrap() []error {
	return slices.DeleteFunc(slices.Clone(e.Errors), func(err error) bool { return err == nil })
}

// JobError means that a job has no result, because it is DEAD, CANCELLED or EXPIRED.
type JobError struct {
	// Package has the job's State and LastFailure.
	Package *wharfv1.Package
}

func (e *JobError) Error() string {
	text := fmt.Sprintf("wharf: job %s/%s is %v", e.Package.GetQueue(), e.Package.GetId(), e.Package.GetState())
	if message := e.Package.GetLastFailure().GetMessage(); message != "" {
		text += ": " + message
	}
	return text
}
