// Package joblog captures the lines that a handler logs during one run, for the job's history.
package joblog

import (
	"strings"
	"sync"
)

// MaxBytes is how much of a log the cluster keeps.
const MaxBytes = 8 << 10

// keptBytes is how much remains of each end of a line that is too long. That leaves space for the lines around it.
const keptBytes = MaxBytes / 4

// Tail keeps the last MaxBytes of a log. The zero value is ready, and its methods are safe for concurrent use.
type Tail struct {
	mu      sync.Mutex
	lines   []string
	bytes   int
	dropped uint64
	closed  bool
}

// add appends the lines of a record. Later lines displace them one by one, so a long record loses only its start.
func (t *Tail) add(record string) {
	record = strings.ToValidUTF8(record, "\uFFFD")
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return
	}
	for line := range strings.Lines(record) {
		t.addLine(line)
	}
}

// addLine appends a line, and drops the oldest ones that no longer fit. A line that is too long loses its middle.
func (t *Tail) addLine(line string) {
	length := len(line)
	if length > MaxBytes {
		line = strings.ToValidUTF8(line[:keptBytes]+"…"+line[length-keptBytes:], "")
	}
	for len(t.lines) > 0 && t.bytes+len(line) > MaxBytes {
		t.bytes -= len(t.lines[0])
		t.dropped += uint64(len(t.lines[0]))
		t.lines[0] = ""
		t.lines = t.lines[1:]
	}
	t.lines = append(t.lines, strings.Clone(line)) // A substring would keep its whole record in memory.
	t.bytes += len(line)
	t.dropped += uint64(length - len(line))
}

// Close returns the log, which is never nil, and the number of bytes that it lacks. Later lines are ignored.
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
