package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	// faultDelayMax is the maximum delay between a tick and the start of a fault. A tick is a moment at which all clients send
	// requests, so a fault that starts soon afterwards hits requests in flight.
	faultDelayMax    = 15 * time.Millisecond
	progressInterval = time.Minute
	timeFormat       = "2006-01-02T15:04:05.000000Z"
)

// scenario is one test run: the servers under test (system), the clients' workloads, and the faults to inject.
type scenario struct {
	name      string
	system    system
	workloads []workload
	// faults are each injected once, in random order. More of the same kinds follow until duration is over.
	faults   []fault
	duration time.Duration
	// rate is the number of operations per second of all clients together, not counting the reads of checkFinishedKeys.
	rate float64
	// consistency holds the arguments of ANNULUS CONSISTENCY. It is empty for the default.
	consistency string
	checker     checker
	// expectsViolation marks a negative control, which tests the checker: it stops and passes at the first linearizability violation.
	expectsViolation bool
	// failover, if set, replaces the workloads.
	failover *failover
}

func (s scenario) client(node int) *client {
	return &client{node: node, port: s.system.port(node), consistency: s.consistency}
}

// run returns nil if the scenario passed. It leaves findings, the fault timeline and the servers' logs in directory.
func (s scenario) run(ctx context.Context, directory string) error {
	data := filepath.Join(directory, "data")
	if err := os.MkdirAll(data, 0o755); err != nil {
		return err
	}
	if err := s.system.start(data); err != nil {
		return err
	}
	// r.fail records an error as a failure of the run, and ignores nil.
	r := newReport(s, directory)
	if err := s.runLoadAndFaults(ctx, r); ctx.Err() != nil {
		r.fail(errors.New("interrupted"))
	} else {
		r.fail(err)
	}
	s.system.stop()
	logs, _ := filepath.Glob(filepath.Join(data, "*.log"))
	for _, log := range logs {
		r.fail(checkInvariants(log))
		r.fail(os.Rename(log, filepath.Join(directory, filepath.Base(log))))
	}
	r.fail(errors.Join(os.RemoveAll(data), r.saveTimeline()))
	r.print(s)
	return r.result(s)
}

// checkInvariants fails if a node has logged a failed invariant. Unlike the metric, the log outlives the process.
func checkInvariants(log string) error {
	text, err := os.ReadFile(log)
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, "an invariant has failed") {
			return fmt.Errorf("%s: %s", filepath.Base(log), strings.TrimSpace(line))
		}
	}
	return err
}

func (s scenario) runLoadAndFaults(ctx context.Context, r *report) error {
	if err := s.system.awaitHealthy(ctx); err != nil {
		return err
	}
	if s.failover != nil {
		return s.failover.run(ctx, s, r)
	}
	first := s.client(0)
	if err := first.connect(); err != nil {
		return fmt.Errorf("connecting to node-0: %w", err)
	}
	first.close()
	loadContext, stopLoad := context.WithCancel(ctx)
	defer stopLoad()
	l := startLoad(loadContext, s, r)
	fmt.Println("time 0 is", l.start.UTC().Format(timeFormat))
	err := s.injectFaults(ctx, l, r)
	stopLoad()
	l.clients.Wait()
	if err != nil {
		return err
	}
	const hasStopped = true
	return s.checkFinishedKeys(ctx, l, r, hasStopped)
}

func (s scenario) injectFaults(ctx context.Context, l *load, r *report) error {
	initial, nextProgress := slices.Clone(s.faults), progressInterval
	rand.Shuffle(len(initial), func(a, b int) { initial[a], initial[b] = initial[b], initial[a] })
	// After the initial faults, draw from the weighted list randomFaults, restricted to the kinds in this scenario.
	repeatable := slices.DeleteFunc(slices.Clone(randomFaults), func(f fault) bool { return !slices.Contains(initial, f) })
	for i := 0; i < len(initial) || l.now() < s.duration; i++ {
		var f fault
		if i < len(initial) {
			f = initial[i]
		} else {
			f = pick(repeatable)
		}
		if !sleep(ctx, randomDuration(0, time.Second)) || !l.awaitTick(ctx, faultDelayMax) {
			return ctx.Err()
		}
		start := l.now()
		description, err := inject(ctx, f, s.system, rand.IntN(s.system.size()), l.now)
		r.addFault(f, event{description, start, l.now()})
		if err != nil {
			return err
		}
		if err := s.system.awaitHealthy(ctx); err != nil {
			return fmt.Errorf("after the %s: %w", description, err)
		}
		const hasStopped = false
		if err := s.checkFinishedKeys(ctx, l, r, hasStopped); err != nil || s.expectsViolation && r.total(violation) > 0 {
			return err
		}
		if l.now() > nextProgress {
			nextProgress += progressInterval
			fmt.Printf("%.0f s: %d faults, %d violations, %d inconclusive\n", l.now().Seconds(), i+1, r.total(violation), r.total(inconclusive))
		}
	}
	return nil
}

// checkFinishedKeys reads each retired key once more at every node, and checks the key's history. A workload uses one key for a
// number of operations, and retires it when they have all returned. If the load hasStopped, the keys still in use are checked too.
func (s scenario) checkFinishedKeys(ctx context.Context, l *load, r *report, hasStopped bool) error {
	keys, err := l.readRetired(ctx, s, hasStopped)
	for _, key := range keys {
		r.addKey(key)
	}
	return err
}
