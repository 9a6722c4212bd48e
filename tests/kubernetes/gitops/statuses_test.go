package gitops

// This file reads the objects in `statuses`, one per line. `recorded.jsonl` has statuses from a running operator, and
// `written.jsonl` has handwritten ones for the states that no recording has reached. To add a recording:
//
//	go -C tests/kubernetes/gitops test -record /absolute/path/objects.jsonl

import (
	"encoding/json"
	"flag"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
)

const (
	recorded = "statuses/recorded.jsonl"
	written  = "statuses/written.jsonl"
)

var recording = flag.String("record", "", "a file with one object per line, to add to "+recorded)

type condition struct{ Type, Status, Reason, Message string }

type fixture struct {
	APIVersion, Kind string
	Metadata         struct{ Generation int }
	Status           struct {
		ObservedGeneration int
		Conditions         []condition
	}
	// The fields that a health check can need, as the interpreters get them.
	object map[string]any
}

func (f fixture) isStale() bool {
	return f.Status.ObservedGeneration != f.Metadata.Generation
}

// reason returns why an object is ready or not.
func (f fixture) reason() string {
	for _, found := range f.Status.Conditions {
		if slices.Contains([]string{"Ready", "Hibernated", "Enforced"}, found.Type) {
			return found.Reason
		}
	}
	return ""
}

// state returns the object's key in `expectations`.
func (f fixture) state() string {
	if f.isStale() && f.reason() != "ReconcileFailed" {
		return f.Kind + " unreported"
	}
	if f.Kind == "QuorateUser" || f.Kind == "QuorateQuota" {
		isReady := f.Status.Conditions[0].Status == "True"
		return f.Kind + " " + map[bool]string{true: "works", false: f.reason()}[isReady]
	}
	words := []string{f.Kind}
	for _, name := range []string{"Ready", "Hibernated", "Degraded", "Stalled"} {
		isTrue := func(found condition) bool { return found.Type == name && found.Status == "True" }
		if slices.ContainsFunc(f.Status.Conditions, isTrue) {
			words = append(words, name)
		}
	}
	if len(words) == 1 && f.reason() == "Paused" {
		words = append(words, "Paused")
	}
	return strings.Join(words, " ")
}

func (f fixture) name() string {
	return f.state() + "/" + f.reason()
}

func read(t *testing.T, path string) []fixture {
	text, err := os.ReadFile(path)
	must(t, err)
	var fixtures []fixture
	for line := range strings.Lines(string(text)) {
		var found fixture
		must(t, json.Unmarshal([]byte(line), &found))
		decode(t, line, &found.object)
		delete(found.object, "spec")
		found.object["metadata"] = map[string]any{"generation": found.Metadata.Generation}
		fixtures = append(fixtures, found)
	}
	return fixtures
}

// write keeps the last object of each state and reason.
func write(t *testing.T, path string, fixtures []fixture) {
	lines := map[string]string{}
	for _, found := range fixtures {
		line, err := json.Marshal(found.object)
		must(t, err)
		lines[found.name()] = string(line) + "\n"
	}
	var text strings.Builder
	for _, key := range slices.Sorted(maps.Keys(lines)) {
		text.WriteString(lines[key])
	}
	must(t, os.WriteFile(path, []byte(text.String()), 0o644))
}

// record adds the objects of a file to the recorded ones, and drops each handwritten object whose state and reason
// are now recorded.
func record(t *testing.T, path string) {
	all := append(read(t, recorded), read(t, path)...)
	isRecorded := func(own fixture) bool {
		return slices.ContainsFunc(all, func(other fixture) bool { return other.name() == own.name() })
	}
	write(t, recorded, all)
	write(t, written, slices.DeleteFunc(read(t, written), isRecorded))
}
