package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"
)

// fault is a kind of fault. Only one node is affected at a time, because the read guarantees assume at most one faulty node.
type fault string

const (
	pause     fault = "pause"
	longPause fault = "long-pause"
	kill      fault = "kill"
	restart   fault = "restart"
	partition fault = "partition"
	scale     fault = "scale"
	// none only lets the load run for a second.
	none fault = "none"
)

// writeLifetime is the time after which a node no longer acknowledges a plain write. A long pause exceeds it.
const writeLifetime = 6 * time.Second

// requiredFaults are injected even in the shortest run. scale is listed twice, so that the ring both grows and shrinks.
var requiredFaults = slices.Concat([]fault{pause, pause, pause, pause, longPause, kill, restart, partition, scale, scale}, sickFaults, slowFaults)

// randomFaults is the pool from which further faults are drawn, after requiredFaults. Scaling is rare, because it takes the longest.
var randomFaults = slices.Concat(slices.Repeat([]fault{pause, pause, pause, kill, partition}, 3), []fault{longPause, restart, scale}, sickFaults, slowFaults)

// event is an entry of the fault timeline.
type event struct {
	description string
	start, end  time.Duration
}

func (e event) String() string {
	return fmt.Sprintf("    %9.4f .. %9.4f s  %s\n", e.start.Seconds(), e.end.Seconds(), e.description)
}

// inject causes a fault of a node and undoes it. It returns a description for the timeline.
func inject(ctx context.Context, f fault, s system, node int, now func() time.Duration) (string, error) {
	description := fmt.Sprintf("%s of node-%d", f, node)
	if f == none {
		sleep(ctx, time.Second)
		return "no fault", nil
	}
	if f == pause {
		return description, pauseProcess(ctx, s.pid(node), 0)
	}
	// The other faults apply only to an Annulus ring, not to the redis-server that serves as a control.
	r := s.(*ring)
	if slices.Contains(sickFaults, f) {
		details, err := injectSickness(ctx, f, r, node)
		return description + details, err
	}
	if slices.Contains(slowFaults, f) {
		details, err := injectSlowness(ctx, f, r, node)
		return description + details, err
	}
	switch f {
	case longPause:
		return description, pauseProcess(ctx, r.pid(node), writeLifetime)
	case kill:
		return description, stopProcess(ctx, r, r.pid(node), syscall.SIGKILL)
	case restart:
		return description, stopProcess(ctx, r, r.pid(node), syscall.SIGTERM)
	case partition:
		return description, isolate(ctx, r, node, randomDuration(500*time.Millisecond, 5*time.Second))
	}
	return scaleRing(ctx, r, now)
}

// stopProcess sends a signal to a node, and returns once the supervisor has noticed that the node has exited.
func stopProcess(ctx context.Context, r *ring, pid int, signal syscall.Signal) error {
	// The supervisor process restarts any node that exits. Suspend the supervisor to keep the node down for a while.
	err := suspend(r.command.Process.Pid, func() error {
		err := syscall.Kill(pid, signal)
		sleep(ctx, randomDuration(0, 3*time.Second))
		return err
	})
	if err != nil {
		return err
	}
	return awaitExit(ctx, pid)
}

func awaitExit(ctx context.Context, pid int) error {
	// Signal 0 fails once the supervisor has reaped the process.
	return await(ctx, fmt.Sprintf("the exit of process %d", pid), func() bool { return syscall.Kill(pid, 0) != nil })
}

// scaleRing adds or removes a node at random if the ring has its initial size, ringSize. Otherwise it restores that size.
// Meanwhile it pauses one of the nodes that stay. It returns once the rebalancing is complete.
func scaleRing(ctx context.Context, r *ring, now func() time.Duration) (string, error) {
	nodes := ringSize
	if r.size() == ringSize {
		nodes += pick([]int{-1, 1})
	}
	description, paused := fmt.Sprintf("scale from %d to %d nodes", r.size(), nodes), rand.IntN(min(r.size(), nodes))
	if err := r.scale(nodes); err != nil {
		return description, err
	}
	sleep(ctx, randomDuration(time.Second, 5*time.Second))
	start := now()
	if err := pauseProcess(ctx, r.pid(paused), 0); err != nil {
		return description, err
	}
	description += fmt.Sprintf(", with a pause of node-%d from %.4f to %.4f s", paused, start.Seconds(), now().Seconds())
	return description, await(ctx, "the "+description, r.isSettled)
}

// pauseProcess pauses a process for 0.2 to 3 seconds, plus extra.
func pauseProcess(ctx context.Context, pid int, extra time.Duration) error {
	return suspend(pid, func() error {
		sleep(ctx, extra+randomDuration(200*time.Millisecond, 3*time.Second))
		return nil
	})
}

// suspend stops a process while action runs.
func suspend(pid int, action func() error) error {
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		return fmt.Errorf("stopping process %d: %w", pid, err)
	}
	err := action()
	return errors.Join(err, syscall.Kill(pid, syscall.SIGCONT))
}

func randomDuration(shortest, longest time.Duration) time.Duration {
	return shortest + rand.N(longest-shortest)
}
