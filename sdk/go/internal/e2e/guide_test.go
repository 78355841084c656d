package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"wharf.example/wharf/internal/testnode"
	"wharf.example/wharf/wharftest"
)

const repository = "../../../.."

func blocks(t *testing.T, page, language string) (found []string) {
	text := string(must(os.ReadFile(filepath.Join(repository, page))))
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(text, -1) {
		found = append(found, match[1])
	}
	if len(found) == 0 {
		t.Fatalf("%s has no %s block", page, language)
	}
	return found
}

func TestTheGuideQuotesCompiledCode(t *testing.T) {
	words := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	var compiled strings.Builder
	for _, pattern := range []string{"example_test.go", "*/example_test.go", "examples/*/*.go", "internal/e2e/python_test.go"} {
		for _, file := range must(filepath.Glob("../../" + pattern)) {
			compiled.WriteString(words(string(must(os.ReadFile(file)))))
		}
	}
	for _, page := range []string{"docs/guides/go.md", "sdk/go/README.md"} {
		for _, block := range blocks(t, page, "go") {
			for paragraph := range strings.SplitSeq(block, "\n\n") {
				if !strings.Contains(compiled.String(), words(paragraph)) {
					t.Errorf("%s has code that is in no example:\n%s", page, paragraph)
				}
			}
		}
	}
}

// The guide's commands install the committed HEAD.
func TestTheGuideInstallsFromGit(t *testing.T) {
	if testing.Short() {
		t.Skip("compiles the SDK again")
	}
	t.Parallel()
	node, directory := wharftest.StartNode(t), t.TempDir()
	equal(t, os.WriteFile(filepath.Join(directory, "main.go"), []byte(blocks(t, "docs/guides/go.md", "go")[0]), 0o644), nil)
	command := exec.Command("sh", "-ec", strings.Join(blocks(t, "docs/guides/go.md", "sh"), ""))
	command.Dir = directory
	command.Env = append(testnode.Environ(), "WHARF_ADDR="+node.Addr, "WHARF_REPOSITORY=file://"+must(filepath.Abs(repository)),
		"PATH="+filepath.Dir(os.Getenv("WHARF_BIN"))+":"+os.Getenv("PATH"), "GOFLAGS=-race -buildvcs=false")
	if text := output(t, command); !strings.HasSuffix(text, "welcomed user 7") {
		t.Fatal(text)
	}
}
