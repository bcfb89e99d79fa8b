package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"
)

const (
	// faultDelayMax is how long after a tick a fault starts at the latest, so that it hits requests in flight.
	faultDelayMax    = 15 * time.Millisecond
	progressInterval = time.Minute
)

// scenario is one system under one load and its faults.
type scenario struct {
	name      string
	system    system
	workloads []workload
	// faults are each injected once, in random order. More of the same kinds follow until duration is over.
	faults   []fault
	duration time.Duration
	// rate is the number of operations per second of all clients together, without the final reads.
	rate        float64
	consistency string
	checker     checker
	// expectsViolation makes it a control that ends, and passes, at the first violation.
	expectsViolation bool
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
	r := newReport(s, directory)
	if err := s.runLoadAndFaults(ctx, r); ctx.Err() != nil {
		r.fail(errors.New("interrupted"))
	} else {
		r.fail(err)
	}
	s.system.stop()
	logs, _ := filepath.Glob(filepath.Join(data, "*.log"))
	for _, log := range logs {
		r.fail(os.Rename(log, filepath.Join(directory, filepath.Base(log))))
	}
	r.fail(errors.Join(os.RemoveAll(data), r.saveTimeline()))
	r.print(s)
	return r.result(s)
}

func (s scenario) runLoadAndFaults(ctx context.Context, r *report) error {
	if err := s.system.awaitHealthy(ctx); err != nil {
		return err
	}
	first := s.client(0)
	if err := first.connect(); err != nil {
		return fmt.Errorf("connecting to node-0: %w", err)
	}
	first.close()
	loadContext, stopLoad := context.WithCancel(ctx)
	defer stopLoad()
	l := startLoad(loadContext, s, r)
	fmt.Println("time 0 is", l.start.UTC().Format("2006-01-02T15:04:05.000000Z"))
	err := s.injectFaults(ctx, l, r)
	stopLoad()
	l.clients.Wait()
	if err != nil {
		return err
	}
	return s.checkRetired(ctx, l, r, true)
}

func (s scenario) injectFaults(ctx context.Context, l *load, r *report) error {
	round, nextProgress := slices.Clone(s.faults), progressInterval
	rand.Shuffle(len(round), func(a, b int) { round[a], round[b] = round[b], round[a] })
	later := slices.DeleteFunc(slices.Clone(randomFaults), func(f fault) bool { return !slices.Contains(round, f) })
	for i := 0; i < len(round) || l.now() < s.duration; i++ {
		f := pick(later)
		if i < len(round) {
			f = round[i]
		}
		if !sleep(ctx, randomDuration(0, time.Second)) || !l.awaitTick(ctx, faultDelayMax) {
			return ctx.Err()
		}
		start := l.now()
		description, err := inject(ctx, f, s.system, l.now)
		r.addFault(f, event{description, start, l.now()})
		if err != nil {
			return err
		}
		if err := s.system.awaitHealthy(ctx); err != nil {
			return fmt.Errorf("after the %s: %w", description, err)
		}
		if err := s.checkRetired(ctx, l, r, false); err != nil || s.expectsViolation && r.total(violation) > 0 {
			return err
		}
		if l.now() > nextProgress {
			nextProgress += progressInterval
			fmt.Printf("%.0f s: %d faults, %d violations, %d inconclusive\n", l.now().Seconds(), i+1, r.total(violation), r.total(inconclusive))
		}
	}
	return nil
}

func (s scenario) checkRetired(ctx context.Context, l *load, r *report, hasStopped bool) error {
	keys, err := l.readRetired(ctx, s, hasStopped)
	for _, key := range keys {
		r.addKey(key)
	}
	return err
}
