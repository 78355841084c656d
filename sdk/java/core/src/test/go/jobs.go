// The Go side of InteropTest. `jobs work` handles the task, and `jobs call` calls it and prints the result.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"wharf.example/wharf"
)

type bill struct {
	UserID int64     `json:"user_id"`
	At     time.Time `json:"at"`
	Tags   []string  `json:"tags"`
}

func (bill) Kind() string { return "jobs.bill" }

type receipt struct {
	UserID int64     `json:"user_id"`
	Due    time.Time `json:"due"`
	Tags   []string  `json:"tags"`
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	client, err := wharf.NewClient(wharf.Config{})
	check(err)
	defer client.Close()

	if os.Args[1] == "work" {
		worker := wharf.NewWorker(client, wharf.WorkerConfig{})
		wharf.Handle(worker, "q", func(_ context.Context, job *wharf.Job[bill]) error {
			return job.SetResult(receipt{job.Args.UserID + 1, job.Args.At.Add(24 * time.Hour), job.Args.Tags})
		})
		check(worker.Run(ctx))
		return
	}
	at := time.Date(2026, 3, 1, 10, 0, 0, 123456789, time.FixedZone("", 3600))
	handle, err := client.Submit(ctx, "q", bill{1 << 60, at, []string{"<é>"}})
	check(err)
	var result receipt
	check(handle.Result(ctx, &result))
	fmt.Println(result.UserID, result.Due.UTC().Format(time.RFC3339Nano), result.Tags)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
