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

// load runs one client for each pair of a workload and a node. A tick occurs once per interval, and all clients send a burst
// of operations at each tick, so requests race even at a low rate.
type load struct {
	start    time.Time
	interval time.Duration
	series   []*keySeries // one for each workload: it chooses the keys and operations
	clients  sync.WaitGroup
	report   *report
}

func startLoad(ctx context.Context, s scenario, r *report) *load {
	averageBurst := float64(1+burstMax) / 2
	operationsPerTick := float64(len(s.workloads)*s.system.size()) * averageBurst
	l := &load{start: time.Now(), interval: time.Duration(operationsPerTick / s.rate * float64(time.Second)), report: r}
	for _, w := range s.workloads {
		series := &keySeries{workload: w}
		l.series = append(l.series, series)
		// This includes a node that exists only after scaling out. Its client is idle while it cannot connect.
		for node := range s.system.sizeMax() {
			l.clients.Go(func() { l.runClient(ctx, s.client(node), series) })
		}
	}
	return l
}

func (l *load) now() time.Duration { return time.Since(l.start) }

// awaitTick sleeps until the next tick, plus a random delay of less than delayMax. It returns false if the run was stopped.
func (l *load) awaitTick(ctx context.Context, delayMax time.Duration) bool {
	return sleep(ctx, l.interval-l.now()%l.interval+rand.N(delayMax))
}

func (l *load) runClient(ctx context.Context, c *client, series *keySeries) {
	defer c.close()
	for l.awaitTick(ctx, jitterMax) {
		for left := 1 + rand.IntN(burstMax); left > 0 && c.connect() == nil; left-- {
			key, op := series.start(c.node)
			op, err := c.execute(key.name, op, l.now)
			if err != nil {
				l.report.fail(fmt.Errorf("%s at node-%d: %w", key.name, c.node, err))
			}
			series.finish(key, op)
		}
	}
}

// readRetired reads each newly retired key at every node, and returns the keys. A key is retired when the clients have
// finished with it. The final reads expose writes that were lost or applied late. Set clientsHaveStopped to include the keys
// that were still in use.
func (l *load) readRetired(ctx context.Context, s scenario, clientsHaveStopped bool) ([]*key, error) {
	var (
		keys    []*key
		readers sync.WaitGroup
	)
	failures := make([]error, len(l.series)*s.system.size())
	for i, series := range l.series {
		retired := series.takeRetired(clientsHaveStopped)
		keys = append(keys, retired...)
		for node := range s.system.size() {
			readers.Go(func() { failures[node*len(l.series)+i] = l.readAll(ctx, s.client(node), series, retired) })
		}
	}
	readers.Wait()
	return keys, errors.Join(failures...)
}

// readAll adds a final read to the history of each key. It retries each read until the node acknowledges it.
func (l *load) readAll(ctx context.Context, c *client, series *keySeries, keys []*key) error {
	defer c.close()
	const noValue = 0
	readCommand := series.workload.commands[0]
	for _, key := range keys {
		op := operation{outcome: refused, reply: "no connection"}
		err := await(ctx, fmt.Sprintf("a final read of %s at node-%d", key.name, c.node), func() bool {
			if c.connect() == nil {
				var err error
				op, err = c.execute(key.name, newOperation(readCommand, noValue), l.now)
				l.report.fail(err) // ignores nil
			}
			return op.outcome == acknowledged
		})
		if err != nil {
			return fmt.Errorf("%w: %s", err, op.reply)
		}
		series.addFinalRead(key, op)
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

// await polls until isDone returns true, and fails after awaitTimeout. The error message quotes condition.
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
