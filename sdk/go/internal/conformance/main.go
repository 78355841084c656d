// The conformance adapter of the Go SDK. tests/conformance/README.md specifies its protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"wharf.example/wharf"
	"wharf.example/wharf/wharfv1"
)

type object = map[string]any

type command struct {
	Seq                      int
	Command, Queue, ID, Name string
	Job                      json.RawMessage
	Count, Concurrency       int
	Fails                    bool
}

// send relies on os.File to serialize writes.
func send(message object) {
	if err := json.NewEncoder(os.Stdout).Encode(message); err != nil {
		log.Fatal(err)
	}
}

func seconds(value float64) time.Duration { return time.Duration(value * float64(time.Second)) }

func main() {
	send(object{"unsupported": []string{}})
	input := json.NewDecoder(os.Stdin)
	var settings struct {
		Addr         string
		FollowLeader bool `json:"follow_leader"`
		Timeout      float64
	}
	if err := input.Decode(&settings); err != nil {
		log.Fatal(err)
	}
	client, err := wharf.NewClient(wharf.Config{Addr: settings.Addr, DisableFollowLeader: !settings.FollowLeader, Timeout: seconds(settings.Timeout)})
	if err != nil {
		log.Fatal(err)
	}
	for {
		var c command
		if input.Decode(&c) != nil {
			return
		}
		go func() { c.reply(c.run(context.Background(), client)) }()
	}
}

func (c command) reply(value any, err error) {
	if err == nil {
		send(object{"seq": c.Seq, "value": value})
		return
	}
	e := &wharf.Error{OutcomeUnknown: true}
	errors.As(err, &e)
	send(object{"seq": c.Seq, "error": object{"reason": e.Reason, "message": err.Error(), "unknown": e.OutcomeUnknown}})
}

func (c command) run(ctx context.Context, client *wharf.Client) (any, error) {
	switch c.Command {
	case "submit":
		handle, err := client.Submit(ctx, c.Queue, c.Job, wharf.ID(c.ID))
		return err == nil && handle.Duplicate, err
	case "submit_many":
		jobs := make([]wharf.Submission, c.Count)
		for i := range jobs {
			jobs[i] = wharf.NewSubmission(c.Queue, wharf.Raw{Data: c.Job, ContentType: "application/json"}, wharf.ID(fmt.Sprint(c.ID, i)))
		}
		handles, err := client.SubmitMany(ctx, jobs)
		return len(handles), err
	case "wait":
		job, err := client.Job(c.Queue, c.ID).Wait(ctx)
		return job.GetState().String(), err
	case "watch":
		for event, err := range client.Watch(ctx, &wharfv1.WatchRequest{Queue: c.Queue, States: []wharfv1.State{wharfv1.State_COMPLETED}, StartRevision: 1}) {
			if err != nil {
				return nil, err
			}
			send(object{"event": "completed", "id": event.Package.Id})
		}
	case "finish":
		return nil, finish(c.Name, c.Fails)
	}
	return nil, c.work(ctx, client)
}
