package joblog

import (
	"context"
	"log/slog"
	"strconv"
	"strings"
	"time"
)

const timeLayout = "2006-01-02T15:04:05.000Z"

// handler writes records to a job's log, and passes them on to the application's handler.
type handler struct {
	text slog.Handler // Formats the attributes, and writes to a lineWriter.
	next slog.Handler
}

// NewHandler returns a handler that adds to tail the records at INFO and above, and those that next enables. It passes
// only the latter to next.
func NewHandler(tail *Tail, next slog.Handler) slog.Handler {
	return handler{text: slog.NewTextHandler(lineWriter{tail}, nil), next: next}
}

func (h handler) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelInfo || h.next.Enabled(ctx, level)
}

func (h handler) Handle(ctx context.Context, record slog.Record) error {
	h.capture(ctx, record)
	if !h.next.Enabled(ctx, record.Level) {
		return nil
	}
	return h.next.Handle(ctx, record)
}

// capture moves the time and the level into the message, so that lineWriter finds the start of the line in one value.
func (h handler) capture(ctx context.Context, record slog.Record) {
	if record.Time.IsZero() {
		record.Time = time.Now()
	}
	record.Message = record.Time.UTC().Format(timeLayout) + " " + record.Level.String() + " " + record.Message
	record.Time = time.Time{}
	_ = h.text.Handle(ctx, record) // A line that cannot be captured must still reach the application's handler.
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	text := h.text.WithAttrs(attrs) // It goes first, because the other handler may modify the slice.
	return handler{text: text, next: h.next.WithAttrs(attrs)}
}

func (h handler) WithGroup(name string) slog.Handler {
	return handler{text: h.text.WithGroup(name), next: h.next.WithGroup(name)}
}

// lineWriter turns `level=INFO msg="START" key=value`, which slog.TextHandler writes in one call, into `START key=value`.
// The message is always quoted, because it has spaces.
type lineWriter struct{ tail *Tail }

func (w lineWriter) Write(text []byte) (int, error) {
	_, rest, _ := strings.Cut(string(text), " "+slog.MessageKey+"=")
	quoted, err := strconv.QuotedPrefix(rest)
	if err != nil {
		return 0, err
	}
	start, err := strconv.Unquote(quoted)
	if err != nil {
		return 0, err
	}
	w.tail.add(start + rest[len(quoted):])
	return len(text), nil
}
