// Package wharf submits jobs to a Wharf cluster, and runs them. The server calls a job a package.
//
// A job's arguments are a struct that is sent as JSON. Its Kind method selects the handler:
//
//	type Welcome struct {
//		UserID int `json:"user_id"`
//	}
//
//	func (Welcome) Kind() string { return "welcome" }
//
// A [Client] submits jobs, and retries through leader changes without creating duplicates:
//
//	handle, err := client.Submit(ctx, "mail", Welcome{UserID: 7}, wharf.Delay(time.Minute))
//
// A [Worker] runs them at least once. An error or a panic fails only the attempt:
//
//	worker := wharf.NewWorker(client, wharf.WorkerConfig{Concurrency: 10})
//	wharf.Handle(worker, "mail", func(ctx context.Context, job *wharf.Job[Welcome]) error {
//		return sendMail(ctx, job.Args.UserID)
//	})
//	err := worker.Run(ctx)
//
// [Step] describes handlers that record their progress and wait without holding a worker. For administration, use
// the generated clients of package wharfv1 with [Client.Conn].
package wharf
