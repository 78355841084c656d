package wharf

import (
	"reflect"
	"testing"
	"time"
)

func TestContentRoundTrips(t *testing.T) {
	for contentType, values := range map[string][]any{
		"":                          {[]byte{0xff}, "\xff"},
		"text/plain; charset=utf-8": {"", `"quoted"`},
		"application/json":          {int64(1<<63 - 1), add{1, 2}, &add{3, 4}, struct{}{}, []string{"a"}},
		"image/png":                 {Raw{[]byte{1}, "image/png"}},
	} {
		for _, value := range values {
			content, err := encode(value)
			ok(t, err)
			equal(t, content.ContentType, contentType)
			out := reflect.New(reflect.TypeOf(value))
			ok(t, content.Decode(out.Interface()))
			equal(t, out.Elem().Interface(), value)
		}
	}
}

func TestContentOfOtherSendersIsDecoded(t *testing.T) {
	for _, c := range []struct {
		data, contentType string
		want              any
	}{
		{`{"a": 1}`, "", add{A: 1}},
		{"", "", add{}},
		{`"a"`, "application/vnd.x+JSON; charset=utf-8", "a"},
		{"7", "text/plain", 7},
		{"2026-03-01T00:00:00Z", "text/plain", time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)},
	} {
		out := reflect.New(reflect.TypeOf(c.want))
		ok(t, Raw{[]byte(c.data), c.contentType}.Decode(out.Interface()))
		equal(t, out.Elem().Interface(), c.want)
	}
}
