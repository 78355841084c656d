package joblog

import (
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/slogtest"
	"time"
)

var timestamps = regexp.MustCompile(`(?m)^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z `)

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %#v, want %#v", got, want)
	}
}

// captured returns what write has logged, without the timestamps.
func captured(next slog.Handler, write func(*slog.Logger)) string {
	var tail Tail
	write(slog.New(NewHandler(&tail, next)))
	log, _ := tail.Close()
	return timestamps.ReplaceAllString(string(log), "")
}

func TestALineHasTheTimeInUTCAndTheMessageUnquoted(t *testing.T) {
	var tail Tail
	at := time.Date(2027, 1, 5, 3, 41, 10, 123_900_000, time.FixedZone("", 3600))
	record := slog.NewRecord(at, slog.LevelWarn, "say \"hi\" msg=x\n\ttwice", 0)
	record.Add("msg", "a b", "time", 1, "level", 2)
	equal(t, NewHandler(&tail, slog.DiscardHandler).Handle(t.Context(), record), nil)
	log, _ := tail.Close()
	equal(t, string(log), "2027-01-05T02:41:10.123Z WARN say \"hi\" msg=x\n\ttwice msg=\"a b\" time=1 level=2\n")
}

func TestAttributesAndGroupsBelongToTheDerivedLogger(t *testing.T) {
	log := captured(slog.DiscardHandler, func(logger *slog.Logger) {
		logger.With("a", 1).WithGroup("g").With("b", 2).Info("derived", "c", 3)
		logger.Info("plain")
	})
	equal(t, log, "INFO derived a=1 g.b=2 g.c=3\nINFO plain\n")
}

func TestTheApplicationsHandlerGetsUnchangedRecords(t *testing.T) {
	var record map[string]any
	options := &slog.HandlerOptions{ReplaceAttr: func(groups []string, attr slog.Attr) slog.Attr {
		target := record
		for _, group := range groups {
			if target[group] == nil {
				target[group] = map[string]any{}
			}
			target = target[group].(map[string]any)
		}
		if attr.Key != "" {
			target[attr.Key] = attr.Value.Any()
		}
		return attr
	}}
	slogtest.Run(t, func(t *testing.T) slog.Handler {
		record = map[string]any{}
		return NewHandler(&Tail{}, slog.NewTextHandler(t.Output(), options))
	}, func(*testing.T) map[string]any { return record })
}

func TestTheApplicationsLevelLimitsOnlyItsOwnOutput(t *testing.T) {
	for _, c := range []struct {
		level     slog.Level
		log       string
		forwarded int
	}{
		{slog.LevelDebug, "DEBUG a\nINFO b\nERROR c\n", 3},
		{slog.LevelInfo, "INFO b\nERROR c\n", 2},
		{slog.LevelError, "INFO b\nERROR c\n", 1},
	} {
		var output strings.Builder
		log := captured(slog.NewTextHandler(&output, &slog.HandlerOptions{Level: c.level}), func(logger *slog.Logger) {
			logger.Debug("a")
			logger.Info("b")
			logger.Error("c")
		})
		equal(t, log, c.log)
		equal(t, strings.Count(output.String(), "\n"), c.forwarded)
	}
}

type panicking struct{}

func (panicking) MarshalText() ([]byte, error) { panic("broken") }

type logging struct{ logger *slog.Logger }

func (l logging) String() string {
	l.logger.Info("inner")
	return "value"
}

func TestAwkwardValuesAreCaptured(t *testing.T) {
	log := captured(slog.DiscardHandler, func(logger *slog.Logger) {
		logger.Info("invalid \xff", "error", errors.New("\xff"))
		logger.Info("panic", "value", panicking{})
		logger.Info("outer", "value", logging{logger})
	})
	equal(t, log, "INFO invalid \uFFFD error=\"\\xff\"\nINFO panic value=\"!PANIC: broken\"\nINFO inner\nINFO outer value=value\n")
}

func TestWholeLinesAreDroppedFromTheFront(t *testing.T) {
	var tail Tail
	var all strings.Builder
	for number := range 1000 {
		line := fmt.Sprintf("%015d\n", number)
		tail.add(line)
		all.WriteString(line)
	}
	log, dropped := tail.Close()
	equal(t, len(log), MaxBytes)
	equal(t, string(log), all.String()[dropped:])
}

func TestALongRecordLosesOnlyItsFirstLines(t *testing.T) {
	frame := strings.Repeat("x", 99) + "\n"
	for _, later := range []string{"", strings.Repeat("y", 99) + "\n"} {
		var tail Tail
		records := []string{"first\n", "failed\n" + strings.Repeat(frame, 160), later}
		for _, record := range records {
			tail.add(record)
		}
		log, dropped := tail.Close()
		equal(t, len(log), 81*len(frame))
		equal(t, string(log), strings.Join(records, "")[dropped:])
	}
}

func TestALongLineLosesItsMiddleAtCharacterBoundaries(t *testing.T) {
	var tail Tail
	all := "before\nERROR " + strings.Repeat("😀", MaxBytes) + "\nafter\n"
	tail.add(all)
	log, dropped := tail.Close()
	equal(t, string(log), "before\nERROR "+strings.Repeat("😀", 510)+"…"+strings.Repeat("😀", 511)+"\nafter\n")
	equal(t, len(log)+int(dropped), len(all))
}

func TestConcurrentLinesStayWholeAndLateOnesAreIgnored(t *testing.T) {
	var tail Tail
	logger := slog.New(NewHandler(&tail, slog.DiscardHandler))
	var writers sync.WaitGroup
	for range 100 {
		writers.Go(func() { logger.With("a", 1).Info("line") })
	}
	writers.Wait()
	log, _ := tail.Close()
	equal(t, timestamps.ReplaceAllString(string(log), ""), strings.Repeat("INFO line a=1\n", 100))
	logger.Info("late")
	equal(t, len(tail.lines), 0)
}
