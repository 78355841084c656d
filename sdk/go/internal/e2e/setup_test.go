// Package e2e tests the SDK together with PostgreSQL, Python and its own guide. Run it with sdk/go/check.
package e2e

import (
	"cmp"
	"database/sql"
	"fmt"
	"log"
	"os"
	"os/exec"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"

	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/internal/testpg"
)

var (
	postgres string
	schemas  atomic.Int32
)

func TestMain(m *testing.M) {
	postgres = must(os.MkdirTemp("", "wharf-postgres-"))
	defer os.RemoveAll(postgres)
	server, err := testpg.Launch(postgres, "--fsync=off")
	if err != nil {
		log.Panic(err)
	}
	defer server.Stop()
	m.Run()
}

// newDatabase connects to an empty schema. Its name is also the application_name of the connections.
func newDatabase(t *testing.T) (db *sql.DB, url string) {
	name := fmt.Sprint("test", schemas.Add(1))
	url = testpg.URL(postgres) + "&options=-csearch_path%3D" + name + "&application_name=" + name
	db = must(sql.Open("pgx", url))
	t.Cleanup(func() { db.Close() })
	must(db.Exec("CREATE SCHEMA " + name))
	return db, url
}

// python returns a command that runs in testdata.
func python(addr string, args ...string) *exec.Cmd {
	command := exec.Command(cmp.Or(os.Getenv("WHARF_PYTHON"), "python3"), append([]string{"-B", "-u"}, args...)...)
	command.Dir, command.Env = "testdata", append(testnode.Environ(), "WHARF_ADDR="+addr)
	return command
}

func output(t *testing.T, command *exec.Cmd) string {
	t.Helper()
	var problem strings.Builder
	command.Stderr = &problem
	text, err := command.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s%s", command, err, text, &problem)
	}
	return strings.TrimSpace(string(text))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}
