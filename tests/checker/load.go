package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	// burstMax is the maximum number of operations that a client sends back to back.
	burstMax = 3
	// jitterMax spreads the starts of a burst over about the duration of a write.
	jitterMax = 3 * time.Millisecond
)

// load is a client for each workload and node. All send a burst at the same ticks, so requests race even at a low rate.
type load struct {
	start    time.Time
	interval time.Duration
	series   []*keySeries
	clients  sync.WaitGroup
	report   *report
}

func startLoad(ctx context.Context, s scenario, r *report) *load {
	averageBurst := float64(1+burstMax) / 2
	perTick := float64(len(s.workloads)*s.system.size()) * averageBurst
	l := &load{start: time.Now(), interval: time.Duration(perTick / s.rate * float64(time.Second)), report: r}
	for _, w := range s.workloads {
		series := &keySeries{workload: w}
		l.series = append(l.series, series)
		for node := range s.system.sizeMax() {
			l.clients.Go(func() { l.runClient(ctx, s.client(node), series) })
		}
	}
	return l
}

func (l *load) now() time.Duration { return time.Since(l.start) }

// awaitTick sleeps until a random time within spread after the next tick. It returns false if the run was stopped.
func (l *load) awaitTick(ctx context.Context, spread time.Duration) bool {
	return sleep(ctx, l.interval-l.now()%l.interval+rand.N(spread))
}

func (l *load) runClient(ctx context.Context, c *client, s *keySeries) {
	defer c.close()
	for l.awaitTick(ctx, jitterMax) {
		for left := 1 + rand.IntN(burstMax); left > 0 && c.connect() == nil; left-- {
			key, op := s.start(c.node)
			op, err := c.execute(key.name, op, l.now)
			if err != nil {
				l.report.fail(fmt.Errorf("%s at node-%d: %w", key.name, c.node, err))
			}
			s.finish(key, op)
		}
	}
}

// readRetired reads each retired key at every node, and returns these keys. This exposes writes that were lost or applied late.
func (l *load) readRetired(ctx context.Context, s scenario, hasStopped bool) ([]*key, error) {
	var (
		keys    []*key
		readers sync.WaitGroup
	)
	failures := make([]error, len(l.series)*s.system.size())
	for i, series := range l.series {
		retired := series.takeRetired(hasStopped)
		keys = append(keys, retired...)
		for node := range s.system.size() {
			readers.Go(func() { failures[node*len(l.series)+i] = l.readAll(ctx, s.client(node), series, retired) })
		}
	}
	readers.Wait()
	return keys, errors.Join(failures...)
}

func (l *load) readAll(ctx context.Context, c *client, s *keySeries, keys []*key) error {
	defer c.close()
	for _, key := range keys {
		op := operation{outcome: refused, reply: "no connection"}
		err := await(ctx, fmt.Sprintf("a final read of %s at node-%d", key.name, c.node), func() bool {
			if c.connect() == nil {
				var err error
				op, err = c.execute(key.name, newOperation(s.workload.commands[0], 0), l.now)
				l.report.fail(err)
			}
			return op.outcome == acknowledged
		})
		if err != nil {
			return fmt.Errorf("%w: %s", err, op.reply)
		}
		s.addFinalRead(key, op)
	}
	return nil
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}

const (
	awaitTimeout = 2 * time.Minute
	pollInterval = 100 * time.Millisecond
)

// await polls until isDone.
func await(ctx context.Context, condition string, isDone func() bool) error {
	for start := time.Now(); !isDone(); {
		if time.Since(start) > awaitTimeout {
			return fmt.Errorf("waited %s for %s", awaitTimeout, condition)
		}
		if !sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
	return nil
}
