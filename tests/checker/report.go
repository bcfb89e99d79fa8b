// This file checks the history of each key for linearizability, and reports the results of a scenario: one test run, in which several
// workloads run while faults are injected. A finding is a violation, a check that timed out (inconclusive), or an anomaly that the
// scenario tolerates. An excerpt is a shortened history that still shows the finding.

package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	// savedMax limits the histories that are saved and printed, for each workload and kind of finding. All are counted.
	savedMax = 5
	// failuresMax limits the retained errors that are not findings, such as unexpected replies.
	failuresMax = 20
	// acknowledgedMin is the number of reads, and of writes, that each workload needs for its result to count.
	acknowledgedMin = 50
	// faultLookback selects the faults to print with an excerpt: it includes those that ended up to this long before the excerpt.
	faultLookback = 5 * time.Second
)

const (
	violation    = "violation"
	inconclusive = "inconclusive"
)

// tally counts what happened in one workload.
type tally struct {
	// reads and writes count acknowledged operations. unknown counts failed operations that may have taken effect, and refused
	// counts those that must have had no effect.
	keys, reads, writes, unknown, refused int
	// findings is the number of keys with each kind of finding.
	findings map[string]int
}

// report collects the results of a scenario.
type report struct {
	directory string
	checker   checker
	// isQuiet suppresses excerpts after the first, for a scenario that is expected to find violations.
	isQuiet  bool
	mutex    sync.Mutex
	tallies  map[string]*tally
	timeline []event
	faults   map[fault]int
	failures []error
}

func newReport(s scenario, directory string) *report {
	r := &report{directory: directory, checker: s.checker, isQuiet: s.expectsViolation}
	r.tallies, r.faults = map[string]*tally{}, map[fault]int{}
	for _, w := range s.workloads {
		r.tallies[w.name] = &tally{findings: map[string]int{}}
	}
	return r
}

// fail records a failure other than a violation.
func (r *report) fail(err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err != nil && len(r.failures) < failuresMax {
		r.failures = append(r.failures, err)
	}
}

func (r *report) addFault(f fault, e event) {
	r.faults[f]++
	r.timeline = append(r.timeline, e)
}

// addKey checks the complete history of a key, and records the findings.
func (r *report) addKey(k *key) {
	t := r.tallies[k.workload.name]
	t.keys++
	for _, op := range k.history {
		switch {
		case op.outcome == unknown:
			t.unknown++
		case op.outcome == refused:
			t.refused++
		case op.command.isRead():
			t.reads++
		default:
			t.writes++
		}
	}
	v := r.checker.check(k.history)
	var findings []string
	switch v.result {
	case porcupine.Illegal:
		findings = append(findings, violation)
	case porcupine.Unknown:
		findings = append(findings, inconclusive)
	}
	for _, a := range v.anomalies {
		findings = append(findings, string(a))
	}
	for _, finding := range findings {
		if t.findings[finding]++; t.findings[finding] <= savedMax {
			r.fail(r.save(k, finding, v))
		}
	}
}

// save writes a history and its visualization, and prints an excerpt unless the finding is a tolerated anomaly. v.evidence is the
// illegal or inconclusive part of the history. For an anomaly, it is the whole history.
func (r *report) save(k *key, finding string, v verdict) error {
	shown, path := v.evidence, filepath.Join(r.directory, finding+"-"+k.name)
	if finding != inconclusive {
		// Shorten the history, and then add back the writes whose values it reads.
		shown = excerpt(v.evidence).withSourceWrites(k.history)
	}
	text := fmt.Sprintf("%s: key %s (%s.txt)\n%s  faults:\n", finding, k.name, path, shown)
	for _, e := range r.faultsNear(shown) {
		text += e.String()
	}
	if strings.HasSuffix(text, "faults:\n") {
		text += "    none\n"
	}
	if v.result != porcupine.Ok && !(r.isQuiet && r.total(violation) > 1) {
		fmt.Println(text)
	}
	text += fmt.Sprintf("  complete history:\n%s", k.history)
	return errors.Join(os.WriteFile(path+".txt", []byte(text), 0o644), r.visualize(v.evidence, path+".html"))
}

// faultsNear returns the faults that overlap h, or that ended at most faultLookback before it.
func (r *report) faultsNear(h history) []event {
	// unknownStart is not a real operation: it stands for the operations that an excerpt omits.
	h = h.without(func(op operation) bool { return op.command == unknownStart })
	firstCall := h.times(func(op operation) time.Duration { return op.call })[0]
	lastReturn := slices.Max(h.times(func(op operation) time.Duration { return op.ret }))
	return slices.DeleteFunc(slices.Clone(r.timeline), func(e event) bool { return e.end < firstCall-faultLookback || e.start > lastReturn })
}

func (r *report) visualize(h history, path string) error {
	_, info := porcupine.CheckOperationsVerbose(model, toPorcupine(h), r.checker.timeout)
	var annotations []porcupine.Annotation
	for _, e := range r.faultsNear(h) {
		annotations = append(annotations, porcupine.Annotation{Tag: "faults", Start: int64(e.start), End: int64(e.end), Description: e.description})
	}
	info.AddAnnotations(annotations)
	return porcupine.VisualizePath(model, info, path)
}

func (r *report) saveTimeline() error {
	var text strings.Builder
	for _, e := range r.timeline {
		text.WriteString(e.String())
	}
	return os.WriteFile(filepath.Join(r.directory, "faults.txt"), []byte(text.String()), 0o644)
}

func (r *report) total(finding string) int {
	sum := 0
	for _, t := range r.tallies {
		sum += t.findings[finding]
	}
	return sum
}

func (r *report) print(s scenario) {
	if len(s.workloads) == 0 {
		return
	}
	// tornMGET is the anomaly in which an MGET sees only part of an MSET.
	const row = "%-9v %7v %8v %8v %8v %8v %10v %13v %10v\n"
	fmt.Printf(row, "workload", "keys", "reads", "writes", "unknown", "refused", tornMGET, inconclusive, violation)
	for _, w := range s.workloads {
		t := r.tallies[w.name]
		fmt.Printf(row, w.name, t.keys, t.reads, t.writes, t.unknown, t.refused,
			t.findings[string(tornMGET)], t.findings[inconclusive], t.findings[violation])
	}
	fmt.Println("faults:", strings.TrimPrefix(fmt.Sprint(r.faults), "map"))
}

// result is nil if the scenario passed.
func (r *report) result(s scenario) error {
	failures := slices.Clone(r.failures)
	fail := func(format string, arguments ...any) { failures = append(failures, fmt.Errorf(format, arguments...)) }
	if s.expectsViolation {
		if r.total(violation) == 0 {
			fail("no violation was found, so the checker may be unable to find any")
		}
		return errors.Join(failures...)
	}
	if keys := r.total(violation); keys > 0 {
		fail("%d keys have histories that violate the guarantees", keys)
	}
	if keys := r.total(inconclusive); keys > 0 {
		fail("the checks of %d keys timed out", keys)
	}
	for _, w := range s.workloads {
		t := r.tallies[w.name]
		if min(t.reads, t.writes) < acknowledgedMin || t.unknown+t.refused > t.writes {
			fail("too few operations of workload %s succeeded", w.name)
		}
	}
	for _, f := range slices.Compact(slices.Sorted(slices.Values(s.faults))) {
		if r.faults[f] == 0 {
			fail("no %s was injected", f)
		}
	}
	return errors.Join(failures...)
}
