package wharf

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"wharf.example/wharf/internal/jsonvalue"
	"wharf.example/wharf/wharfv1"
)

const (
	// marksLabel holds a JSON object with what the payload cannot say. The entry "nanoseconds" lists Go's durations, and
	// "defaults" the parameters that a Python caller has omitted and whose defaults are not zero. The SDKs share this label
	// because deduplication ignores it: a submit is a duplicate of a stored job with or without the marks.
	marksLabel    = "task.zones"
	maxLabelBytes = 1024
)

func markDurations(p *wharfv1.NewPackage, durations jsonvalue.Durations) {
	if len(durations) > 0 {
		const format = `{"nanoseconds":"%s"}`
		p.Labels[marksLabel] = fmt.Sprintf(format, durations.Mark(maxLabelBytes-len(fmt.Sprintf(format, ""))))
	}
}

// checkDefaults returns an error if a handler would get a zero where the caller meant a Python default. With a pointer,
// an interface or an UnmarshalJSON method, the handler can see that the key is missing and apply the default itself.
func checkDefaults(p *wharfv1.Package, args reflect.Type) error {
	label, args := p.Labels[marksLabel], jsonvalue.Indirect(args)
	if label == "" || args.Kind() != reflect.Struct || args == reflect.TypeFor[Raw]() ||
		reflect.PointerTo(args).Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return nil
	}
	var mark struct{ Defaults []string }
	if json.Unmarshal([]byte(label), &mark) != nil || len(mark.Defaults) == 0 {
		return nil
	}
	var sent map[string]json.RawMessage // The label can be stale, because ContinueAs keeps it.
	_ = json.Unmarshal(p.Payload, &sent)
	keys, fields := slices.Collect(maps.Keys(sent)), jsonvalue.Fields(args)
	for _, key := range mark.Defaults {
		field := fieldFor(fields, key)
		isSent := slices.ContainsFunc(keys, func(other string) bool { return fieldFor(fields, other) == field })
		if field != nil && !isSent && field.Type.Kind() != reflect.Pointer && field.Type.Kind() != reflect.Interface {
			return fmt.Errorf("the caller left %q to its Python default, which this worker does not know; pass it in the call, or make the field a pointer", key)
		}
	}
	return nil
}

// fieldFor prefers an exact match to one that differs in case, as encoding/json does.
func fieldFor(fields []jsonvalue.Field, key string) *jsonvalue.Field {
	i := slices.IndexFunc(fields, func(f jsonvalue.Field) bool { return f.Key == key })
	if i < 0 {
		i = slices.IndexFunc(fields, func(f jsonvalue.Field) bool { return strings.EqualFold(f.Key, key) })
	}
	if i < 0 {
		return nil
	}
	return &fields[i]
}
