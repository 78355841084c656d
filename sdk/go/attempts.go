package wharf

import (
	"slices"

	"wharf.example/wharf/internal/attempt"
	"wharf.example/wharf/wharfv1"
)

// limitAttempts applies a task's lower MaxAttempts to a job whose submitter, such as a schedule, has set none.
// It returns an error if the last attempt has ended without its worker.
func (d *Delivery) limitAttempts(task ArgsWithOptions) error {
	limit := int(NewSubmission("", nil, task.SubmitOptions()...).pkg.GetMaxAttempts())
	cleansUp := slices.ContainsFunc(d.job.Delivery.Steps, func(step *wharfv1.Step) bool { return step.Type == wharfv1.Step_CANCELLATION })
	if limit == 0 || cleansUp {
		return nil
	}
	last := limit + int(d.job.Delivery.ExcusedAttempts)
	if d.taskAttempts, d.MaxAttempts = limit, min(d.MaxAttempts, last); d.Attempt > last {
		return Permanent(attempt.Failf("", "task %s has used its MaxAttempts of %d", d.Kind, limit))
	}
	return nil
}

// exhausted reports whether that limit allows no further attempt. A completed step restarts the count.
func (d *Delivery) exhausted(completedStep bool) bool {
	spent := d.Attempt - int(d.job.Delivery.ExcusedAttempts)
	if completedStep {
		spent = 1
	}
	return d.taskAttempts > 0 && spent >= d.taskAttempts
}
