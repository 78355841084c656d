// Package testnode runs servers on this machine for tests and benchmarks.
package testnode

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"
)

const startTimeout = 2 * time.Minute

// A Process is a running server.
type Process struct {
	command *exec.Cmd
	stop    os.Signal
	exited  chan struct{}
	output  strings.Builder // Complete once exited is closed.
}

// Spawn starts the command, and waits until ready accepts a line of its output. The signal stop must end it.
func Spawn(command *exec.Cmd, stop os.Signal, ready func(line string) bool) (*Process, error) {
	pipe, err := command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	command.Stderr = command.Stdout
	dieWithParent(command)
	if err := command.Start(); err != nil {
		return nil, err
	}
	p := &Process{command: command, stop: stop, exited: make(chan struct{})}
	started := make(chan struct{})
	go func() {
		defer close(p.exited)
		lines := bufio.NewReader(pipe)
		for waiting := true; ; {
			line, err := lines.ReadString('\n')
			p.output.WriteString(line)
			if err != nil {
				_ = command.Wait()
				return
			}
			if waiting && ready(line) {
				waiting = false
				close(started)
			}
		}
	}()
	select {
	case <-started:
		return p, nil
	case <-p.exited:
	case <-time.After(startTimeout):
	}
	return nil, fmt.Errorf("%s did not start:\n%s", command.Path, p.Stop())
}

// Stop ends the process if it is still running, and returns its output.
func (p *Process) Stop() string {
	_ = p.command.Process.Signal(p.stop)
	<-p.exited
	return p.output.String()
}

// Environ returns the environment without Wharf's settings, which may belong to a real cluster.
func Environ() []string {
	return slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "WHARF_") })
}
