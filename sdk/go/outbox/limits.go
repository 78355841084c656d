package outbox

import (
	"cmp"
	"regexp"
	"strconv"
	"strings"

	"wharf.example/wharf"
	"wharf.example/wharf/wharfv1"
)

// What the cluster counts besides a job's own data.
const (
	jobBytes       = 256
	labelBytes     = 32
	relationsBytes = 256
	inputBytes     = 128
)

// neverFits reports whether the job exceeds a byte limit by itself, so that waiting for workers cannot help.
// The refusal can also be about another queue: that of an input, a reply or a result.
func (row *row) neverFits(refusal *wharf.Error) bool {
	limit, err := strconv.Atoi(refusal.Metadata["limit"])
	pattern := cmp.Or(refusal.Metadata["quota"], refusal.Metadata["queue"])
	return err == nil && refusal.Metadata["unit"] == "bytes" && matches(pattern, row.queue) && countedBytes(&row.job) > limit
}

func matches(pattern, queue string) bool {
	if strings.HasPrefix(pattern, "default/") && !strings.Contains(queue, "/") {
		queue = "default/" + queue
	}
	matched, _ := regexp.MatchString("^"+strings.ReplaceAll(regexp.QuoteMeta(pattern), `\*`, ".*")+"$", queue)
	return matched
}

func countedBytes(job *wharfv1.NewPackage) int {
	size := jobBytes + len(job.Payload) + len(job.Id) + len(job.ContentType)
	size += len(shortName(job.ReplyTo)) + len(shortName(job.ForwardTo))
	for key, value := range job.Labels {
		size += labelBytes + len(key) + len(value)
	}
	relations := len(job.GroupKey) + len(job.UniqueKey) + len(job.Batch)
	for _, input := range job.After {
		relations += inputBytes + len(input.Id)
	}
	if relations > 0 || job.Detached {
		size += relationsBytes + relations
	}
	return size
}
