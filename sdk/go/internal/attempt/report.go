package attempt

import "wharf.example/wharf/wharfv1"

// Report returns the duration and the log that the outcome carries, or nil.
func (o *Outcome) Report() *wharfv1.RunReport {
	if field := o.reportField(); field != nil {
		return *field
	}
	return nil
}

// SetReport adds the report to the outcome's request. A release cannot carry one.
func (o *Outcome) SetReport(report *wharfv1.RunReport) {
	if field := o.reportField(); field != nil {
		*field = report
	}
}

func (o *Outcome) reportField() **wharfv1.RunReport {
	switch {
	case o.Done != nil:
		return &o.Done.Report
	case o.Fail != nil:
		return &o.Fail.Report
	case o.Suspend != nil:
		return &o.Suspend.Report
	case o.Continue != nil:
		return &o.Continue.Report
	case o.Pause != nil:
		return &o.Pause.Report
	case o.RollBack != nil:
		return &o.RollBack.Report
	}
	return nil
}
