// This file is the scenario failover, which counts what clients notice when one node fails. Sixteen clients send transactions through
// the other nodes without pausing. No request may fail, and each must take effect exactly once.

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	failoverClients = 16
	// failoverKeys is the number of counters, and of hashes. They are few, so that requests contend for their hash slots.
	failoverKeys = 64
	failingNode  = 0
	// incrementBoth increments two counters, which are usually in different hash slots.
	incrementBoth = `return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}`
)

// failover is the load of the scenario, and everything that its clients have been told.
type failover struct {
	// stallMax is the longest time that a request may take, or zero for no limit.
	stallMax time.Duration
	mutex    sync.Mutex
	// counts holds the replies to the increments of each counter.
	counts map[string][]int64
	// window describes the requests that have returned since the last fault ended.
	window window
}

type window struct {
	requests, errors int
	longest          time.Duration
}

func (f *failover) run(ctx context.Context, s scenario, r *report) error {
	f.counts = map[string][]int64{}
	loadContext, stopLoad := context.WithCancel(ctx)
	var clients sync.WaitGroup
	for number := range failoverClients {
		c := s.client(failingNode + 1 + number%(s.system.size()-1))
		clients.Go(func() { r.fail(f.runClient(loadContext, c, number, r)) })
	}
	windows, err := f.injectFaults(ctx, s, r)
	stopLoad()
	clients.Wait()
	const row = "%-11v %7v %9v %7v %14v\n"
	fmt.Printf(row, "fault", "times", "requests", "errors", "longest stall")
	for _, kind := range slices.Sorted(maps.Keys(windows)) {
		w := windows[kind]
		fmt.Printf(row, kind, r.faults[kind], w.requests, w.errors, w.longest.Round(time.Millisecond))
		if f.stallMax > 0 && w.longest > f.stallMax {
			r.fail(fmt.Errorf("a request took %s during a %s", w.longest, kind))
		}
	}
	return errors.Join(err, f.checkCounters(s.client(failingNode)))
}

// injectFaults injects each fault of the scenario once, and returns the totals for each kind.
func (f *failover) injectFaults(ctx context.Context, s scenario, r *report) (map[fault]window, error) {
	start, windows := time.Now(), map[fault]window{}
	now := func() time.Duration { return time.Since(start) }
	fmt.Println("time 0 is", start.UTC().Format(timeFormat))
	for _, kind := range s.faults {
		started := now()
		description, err := inject(ctx, kind, s.system, failingNode, now)
		ended := now()
		if err = errors.Join(err, s.system.awaitHealthy(ctx)); err != nil {
			return windows, err
		}
		// Let the node lead its hash slots again, and execute any requests that were waiting for it.
		sleep(ctx, randomDuration(time.Second, 2*time.Second))
		f.mutex.Lock()
		w, total := f.window, windows[kind]
		f.window = window{}
		f.mutex.Unlock()
		r.addFault(kind, event{fmt.Sprintf("%s; longest request %s", description, w.longest), started, ended})
		windows[kind] = window{total.requests + w.requests, total.errors + w.errors, max(total.longest, w.longest)}
	}
	return windows, nil
}

// runClient sends requests until ctx ends. Each client has its own field in every hash, so it knows the value that it must read.
func (f *failover) runClient(ctx context.Context, c *client, field int, r *report) error {
	defer c.close()
	if err := c.connect(); err != nil {
		return err
	}
	written := map[string]int64{}
	checkField := func(hash string) {
		if reply, isOk := f.send(c, r, "HINCRBY", hash, field, 0); isOk && reply != written[hash] {
			r.fail(fmt.Errorf("field %d of %s is %v after HSET %d", field, hash, reply, written[hash]))
		}
	}
	randomKey := func(prefix string) string { return fmt.Sprint(prefix, rand.IntN(failoverKeys)) }
	for value := int64(1); ctx.Err() == nil; value++ {
		first, second, hash := randomKey("counter-"), randomKey("counter-"), randomKey("hash-")
		if reply, isOk := f.send(c, r, "INCR", first); isOk {
			f.addCount(first, reply)
		}
		checkField(hash)
		if _, isOk := f.send(c, r, "HSET", hash, field, value); isOk {
			written[hash] = value
		}
		if reply, isOk := f.send(c, r, "EVAL", incrementBoth, 2, first, second); isOk {
			f.addCount(first, reply.([]any)[0])
			f.addCount(second, reply.([]any)[1])
		}
	}
	for hash := range written {
		checkField(hash)
	}
	return nil
}

// send sends one request, and returns its reply and whether it has succeeded.
func (f *failover) send(c *client, r *report, request ...any) (any, bool) {
	start := time.Now()
	reply, err := c.redis.Do(context.Background(), request...).Result()
	took := time.Since(start)
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.window.requests++
	f.window.longest = max(f.window.longest, took)
	if err != nil {
		f.window.errors++
		r.fail(fmt.Errorf("%s: %v at node-%d, after %s: %w", start.UTC().Format(timeFormat), request[0], c.node, took, err))
	}
	return reply, err == nil
}

func (f *failover) addCount(counter string, reply any) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.counts[counter] = append(f.counts[counter], reply.(int64))
}

// checkCounters checks that each counter equals the number of its acknowledged increments, and that no two of them had the same reply.
func (f *failover) checkCounters(c *client) error {
	defer c.close()
	if err := c.connect(); err != nil {
		return err
	}
	var wrong []string
	for counter, replies := range f.counts {
		value, err := c.redis.Get(context.Background(), counter).Int64()
		if err != nil {
			return fmt.Errorf("reading %s: %w", counter, err)
		}
		if !isExactCount(value, replies) {
			wrong = append(wrong, fmt.Sprintf("%s is %d after %d increments", counter, value, len(replies)))
		}
	}
	if len(wrong) > 0 {
		return fmt.Errorf("%d counters do not match their replies, for example: %s", len(wrong), wrong[0])
	}
	if len(f.counts) < failoverKeys {
		return errors.New("too few increments succeeded")
	}
	return nil
}

// isExactCount reports whether replies are the numbers from 1 to value, each once.
func isExactCount(value int64, replies []int64) bool {
	for i, reply := range slices.Sorted(slices.Values(replies)) {
		if reply != int64(i+1) {
			return false
		}
	}
	return value == int64(len(replies))
}
