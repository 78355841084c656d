// Package joblog captures the lines that a handler logs during one run, for the job's history.
package joblog

import (
	"strings"
	"sync"
)

// MaxBytes is how much of a log the cluster keeps.
const MaxBytes = 8 << 10

// Tail keeps the last MaxBytes of a log. The zero value is ready, and its methods are safe for concurrent use.
type Tail struct {
	mu      sync.Mutex
	lines   []string
	bytes   int
	dropped uint64
	closed  bool
}

// add appends a line, and drops the oldest ones that no longer fit. Of a line that is too long, it keeps the end.
func (t *Tail) add(line string) {
	line = strings.ToValidUTF8(line, "\uFFFD")
	length := len(line)
	if length > MaxBytes {
		line = strings.Clone(strings.ToValidUTF8(line[length-MaxBytes:], ""))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return
	}
	for len(t.lines) > 0 && t.bytes+length > MaxBytes {
		t.bytes -= len(t.lines[0])
		t.dropped += uint64(len(t.lines[0]))
		t.lines[0] = ""
		t.lines = t.lines[1:]
	}
	t.lines = append(t.lines, line)
	t.bytes += len(line)
	t.dropped += uint64(length - len(line))
}

// Close returns the log, which is never nil, and the number of earlier bytes that it lacks. Later lines are ignored.
func (t *Tail) Close() (log []byte, dropped uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	log = make([]byte, 0, t.bytes)
	for _, line := range t.lines {
		log = append(log, line...)
	}
	t.lines, t.closed = nil, true
	return log, t.dropped
}
