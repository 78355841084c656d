package outbox

import (
	"bytes"
	"encoding/json"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"

	"wharf.example/wharf"
)

const idTag = 0x12 // NewPackage.id

// A destination is the cluster that a row is for.
//
// Its mark is a first id field in front of the encoded package, with the JSON array [name, addresses, Python import
// path] between two NUL bytes. Protobuf keeps only a field's last value, and SQL can skip rows by this prefix.
type destination struct {
	name  *string // For an unnamed application: empty if it reads WHARF_ADDR, and otherwise nil.
	addrs []string
}

func destinationOf(client *wharf.Client, name string) destination {
	addrs, fromEnv := client.Addrs()
	if name == "" && !fromEnv {
		return destination{nil, addrs}
	}
	return destination{&name, addrs}
}

func (d destination) isNamed() bool {
	return d.name != nil && *d.name != ""
}

func (d destination) mark() []byte {
	array, _ := json.Marshal([]any{d.name, d.addrs, nil}) // Strings always encode.
	return protowire.AppendString([]byte{idTag}, "\x00"+string(array)+"\x00")
}

// foreign returns the mark of another application's row, and its text. Addresses count only if either has no name.
// A row without a mark belongs to any relay.
func (d destination) foreign(row []byte) (mark, text []byte, err error) {
	field, found := bytes.CutPrefix(row, []byte{idTag})
	id, size := protowire.ConsumeBytes(field)
	if !found || !bytes.HasPrefix(id, []byte("\x00[")) {
		return nil, nil, nil
	}
	var other destination
	text = bytes.Trim(id, "\x00")
	if err := json.Unmarshal(text, &[]any{&other.name, &other.addrs}); err != nil {
		return nil, nil, err
	}
	sameName := d.name != nil && other.name != nil && *d.name == *other.name
	sameAddr := slices.ContainsFunc(other.addrs, func(addr string) bool { return slices.Contains(d.addrs, addr) })
	if sameName || (sameAddr && !(d.isNamed() && other.isNamed())) {
		return nil, nil, nil
	}
	return bytes.Clone(row[:1+size]), text, nil
}
