package steps

import (
	"slices"
	"time"

	"wharf.example/wharf/wharfv1"
)

// Value is the result or the failure of one step.
type Value struct {
	Data        []byte
	ContentType string
	Err         *Error
}

// outcome resumes a call.
type outcome struct {
	values   []Value
	order    uint32                // Its position among those that the handler sees, or 0 until it has one.
	source   *wharfv1.Step         // Without an order: the entry that dates it.
	seen     []*wharfv1.StepRecord // The records that store its order.
	handled  []*wharfv1.StepRecord // The records that mark its failure as handled.
	repeated bool                  // The handler has called the failed step again.
	signal   string
}

func (o *outcome) failed() bool {
	return slices.ContainsFunc(o.values, func(v Value) bool { return v.Err != nil })
}

// final reports whether the outcome is recorded, and no retry forgets it.
func (o *outcome) final() bool { return o.seen != nil && o.handled == nil }

func (o *outcome) cancelled() bool {
	return slices.ContainsFunc(o.values, func(v Value) bool { return v.Err != nil && slices.Contains(v.Err.kinds, ErrCancelled) })
}

// history indexes the steps, signals and messages of a delivery.
type history struct {
	steps, signals map[string]*wharfv1.Step
	messages       []*wharfv1.Step
	positions      map[*wharfv1.Step]int
	cancellation   *wharfv1.Step
	cancelling     bool
	inbox          *wharfv1.Inbox  // As of the last commit.
	winners        []*wharfv1.Step // The steps that mark a branch as the winner of its race.
	hasUndo        bool            // Stored, or registered in this run.
	hasStoredUndo  bool            // Stored, or in a request that has been sent.
	undoCount      int             // Those that are stored, and those that this run has added.
	lastOrder      uint32
	used           map[string]bool
	failures       map[string]*outcome // Of functions, in this run.
}

func newHistory(entries []*wharfv1.Step) *history {
	h := &history{
		steps: map[string]*wharfv1.Step{}, signals: map[string]*wharfv1.Step{}, positions: map[*wharfv1.Step]int{},
		used: map[string]bool{}, failures: map[string]*outcome{},
	}
	for i, entry := range entries {
		h.positions[entry], h.lastOrder = i, max(h.lastOrder, entry.Order)
		switch entry.Type {
		case wharfv1.Step_SIGNAL:
			h.signals[entry.Name] = entry
		case wharfv1.Step_MESSAGE:
			h.messages = append(h.messages, entry)
		case wharfv1.Step_CANCELLATION:
			h.cancellation, h.cancelling = entry, entry.Status == wharfv1.Step_PENDING
		case wharfv1.Step_ROLLBACK: // See Run.rollback.
		default:
			h.steps[entry.Name], h.hasUndo = entry, h.hasUndo || entry.Undo
			if entry.Undo {
				h.undoCount++
			}
			if entry.WonRaces != 0 {
				h.winners = append(h.winners, entry)
			}
		}
	}
	h.hasStoredUndo = h.hasUndo
	return h
}

func timeOf(entry *wharfv1.Step) time.Time {
	if entry.Type == wharfv1.Step_SIGNAL || entry.Type == wharfv1.Step_MESSAGE {
		return entry.CreateTime.AsTime()
	}
	return entry.FinishTime.AsTime()
}

func (h *history) compare(a, b *wharfv1.Step) int {
	if order := timeOf(a).Compare(timeOf(b)); order != 0 {
		return order
	}
	return h.positions[a] - h.positions[b]
}

func isFinished(step *wharfv1.Step) bool { return step != nil && step.Status != wharfv1.Step_PENDING }

// joint returns the outcome of steps that have all finished. Its order is stored on every failed step, because a
// retry resets those, or else on the last.
func (h *history) joint(steps ...*wharfv1.Step) *outcome {
	o := &outcome{source: slices.MaxFunc(steps, h.compare)}
	var ordered []*wharfv1.Step
	for _, step := range steps {
		if step.Status != wharfv1.Step_FAILED {
			if signal := h.signals[step.Signal]; step.Type == wharfv1.Step_WAIT && signal != nil {
				o.signal, step = step.Signal, signal
			}
			o.values = append(o.values, valueOf(step))
			continue
		}
		ordered, o.values = append(ordered, step), append(o.values, Value{Err: h.errorOf(step)})
		if step.Type != wharfv1.Step_RUN && !step.Handled {
			o.handled = append(o.handled, observation(step.Name, &wharfv1.Observation{Action: &wharfv1.Observation_Handled{Handled: true}}))
		}
	}
	if ordered == nil {
		ordered = steps[len(steps)-1:]
	}
	for _, step := range ordered {
		o.order = max(o.order, step.Order)
		o.seen = append(o.seen, seen(step.Name))
	}
	if slices.ContainsFunc(ordered, func(step *wharfv1.Step) bool { return step.Order == 0 }) {
		o.order = 0
	}
	return o
}

func valueOf(entry *wharfv1.Step) Value {
	return Value{Data: entry.Value, ContentType: entry.ContentType}
}

// signal returns the outcome of an unfinished wait, if its signal has arrived.
func (h *history) signal(step, name string) *outcome {
	source := h.inTime(step, h.signals[name])
	if source == nil {
		return nil
	}
	read := observation(step, &wharfv1.Observation{Action: &wharfv1.Observation_Signal{Signal: name}})
	return &outcome{values: []Value{valueOf(source)}, source: source, seen: []*wharfv1.StepRecord{read}, signal: name}
}

// peek returns the message that an unfinished step can take.
func (h *history) peek(step, name string) *wharfv1.Step {
	if i := slices.IndexFunc(h.messages, func(m *wharfv1.Step) bool { return m.Name == name }); i >= 0 {
		return h.inTime(step, h.messages[i])
	}
	return nil
}

func (h *history) take(step string, message *wharfv1.Step) *outcome {
	h.messages = slices.DeleteFunc(h.messages, func(m *wharfv1.Step) bool { return m == message })
	taken := observation(step, &wharfv1.Observation{Action: &wharfv1.Observation_Message{Message: message.Name}})
	return &outcome{values: []Value{valueOf(message)}, seen: []*wharfv1.StepRecord{taken}}
}

// arrived reports whether the cluster has a signal or a message for the wait, and the delivery has none.
func (h *history) arrived(wait *wharfv1.Wait) bool {
	signal, message := wait.GetSignal(), wait.GetMessage()
	return slices.Contains(h.inbox.GetSignals(), signal) && h.signals[signal] == nil ||
		slices.Contains(h.inbox.GetMessages(), message) && !slices.ContainsFunc(h.messages, func(m *wharfv1.Step) bool { return m.Name == message })
}

func (h *history) inTime(step string, entry *wharfv1.Step) *wharfv1.Step {
	if due := h.steps[step].GetDueTime(); entry != nil && due != nil && timeOf(entry).After(due.AsTime()) {
		return nil
	}
	return entry
}
