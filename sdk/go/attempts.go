package wharf

import (
	"slices"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

// limitAttempts applies a task's MaxAttempts to a job whose submitter, such as a schedule, has set none.
// The session sends the limit with a failure, and the job takes it as its own. The error is for a job whose attempts
// have all ended without a report, as when their workers died.
func (d *Delivery) limitAttempts(task ArgsWithOptions) error {
	limit := NewSubmission("", nil, task.SubmitOptions()...).pkg.GetMaxAttempts()
	last := int(limit) + int(d.job.Delivery.ExcusedAttempts)
	if limit == 0 {
		return nil
	}
	d.MaxAttempts = last
	d.job.TaskAttempts.Store(limit)
	// The clean-up of a graceful cancellation must run, and has its own deadline.
	cleansUp := slices.ContainsFunc(d.job.Delivery.Steps, func(step *wharfv1.Step) bool { return step.Type == wharfv1.Step_CANCELLATION })
	if d.Attempt > last && !cleansUp {
		return Permanent(attempt.Failf("", "this delivery did not run, because task %s has used its MaxAttempts of %d", d.Kind, limit))
	}
	return nil
}
