package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// The faults of a sick node, which keeps running. All except stutter need tests/faults/shim.c in the nodes.
const (
	noConnect fault = "no-connect"
	cutLink   fault = "cut-link"
	slowSync  fault = "slow-sync"
	slowRead  fault = "slow-read"
	diskError fault = "disk-error"
	stutter   fault = "stutter"
	clockStep fault = "clock-step"
)

var sickFaults = []fault{noConnect, cutLink, slowSync, slowRead, diskError, stutter, clockStep}

// The offsets of the fields of `struct control` in the shim.
const (
	syncDelayMs = 8 * iota
	readDelayMs
	clockOffsetSeconds
)

// Special delays of the shim.
const (
	failWithEIO = -1
	hang        = math.MaxInt64
)

// injectSickness makes a node sick for long enough to be demoted. It returns details for the timeline.
func injectSickness(ctx context.Context, f fault, r *ring, node int) (string, error) {
	duration := randomDuration(2500*time.Millisecond, 5*time.Second)
	if f == stutter {
		return "", stutterProcess(ctx, r.pid(node), 500*time.Millisecond, duration)
	}
	control, err := os.OpenFile(filepath.Join(r.directory, fmt.Sprintf("node-%d.faults", node)), os.O_WRONLY, 0)
	if err != nil {
		return "", fmt.Errorf("the fault %s needs -shim and a dynamically linked node: %w", f, err)
	}
	defer control.Close()
	switch f {
	case noConnect:
		return "", applyRules(ctx, fmt.Sprintf("-A INPUT -p tcp -s 127.0.1.%d -j REJECT --reject-with tcp-reset\n", node), duration)
	case cutLink:
		peer := randomPeer(r, node)
		return fmt.Sprintf(" to node-%d", peer), applyRules(ctx, linkRules(node, peer, "-j DROP"), duration)
	case slowSync:
		delay := pick([]int64{30, 100, 1000, hang})
		return fmt.Sprintf(" by %d ms", min(delay, duration.Milliseconds())), setField(ctx, control, syncDelayMs, delay, duration)
	case slowRead:
		if err := r.writeColdKeys(ctx); err != nil {
			return "", fmt.Errorf("writing the cold keys: %w", err)
		}
		go r.readColdKeys(ctx, node, duration)
		return "", setField(ctx, control, readDelayMs, 200, duration)
	case diskError:
		// The node exits. The supervisor must not restart it while its disk still fails.
		pid := r.pid(node)
		err := suspend(r.command.Process.Pid, func() error { return setField(ctx, control, syncDelayMs, failWithEIO, duration) })
		return "", errors.Join(err, awaitExit(ctx, pid))
	}
	offset := pick([]int64{-86_400, -300, 300, 86_400})
	return fmt.Sprintf(" by %d s", offset), setField(ctx, control, clockOffsetSeconds, offset, duration)
}

// stutterProcess stops a process repeatedly for stopTime, and lets it run for 50 ms in between.
func stutterProcess(ctx context.Context, pid int, stopTime, duration time.Duration) (err error) {
	for end := time.Now().Add(duration); err == nil && time.Now().Before(end) && sleep(ctx, 50*time.Millisecond); {
		err = suspend(pid, func() error {
			sleep(ctx, stopTime)
			return nil
		})
	}
	return err
}

// setField sets a field of a node's control file for the given duration.
func setField(ctx context.Context, control *os.File, field, value int64, duration time.Duration) error {
	if _, err := control.WriteAt(binary.NativeEndian.AppendUint64(nil, uint64(value)), field); err != nil {
		return err
	}
	sleep(ctx, duration)
	_, err := control.WriteAt(make([]byte, 8), field)
	return err
}

// applyRules installs iptables rules for the given duration.
func applyRules(ctx context.Context, rules string, duration time.Duration) error {
	if err := execute("*filter\n"+rules+"COMMIT\n", "iptables-restore"); err != nil {
		return err
	}
	sleep(ctx, duration)
	return execute(noRules, "iptables-restore")
}

// smallMemory leaves a node small caches, and 20 MiB of memtables.
var smallMemory = []string{"ANNULUS_MEMORY_BYTES=268435456", "ANNULUS_CACHE_BYTES=262144", "ANNULUS_OBJECT_CACHE_BYTES=1048576"}

// The cold keys do not fit into smallMemory, so reading them needs the disk. The keys of the workloads are too recent for that.
const (
	coldKeys       = 400
	coldValueBytes = 128 << 10
)

// writeColdKeys writes the cold keys, unless the ring has them already.
func (r *ring) writeColdKeys(ctx context.Context) error {
	c, value := &client{port: r.port(0)}, strings.Repeat("x", coldValueBytes)
	defer c.close()
	err := c.connect()
	for ; err == nil && r.coldKeysWritten < coldKeys; r.coldKeysWritten++ {
		err = c.redis.Set(ctx, fmt.Sprint("cold-", r.coldKeysWritten), value, 0).Err()
	}
	return err
}

// readColdKeys reads the oldest cold keys through a node for the given duration, and ignores the replies.
func (r *ring) readColdKeys(ctx context.Context, node int, duration time.Duration) {
	c := &client{port: r.port(node)}
	defer c.close()
	for end := time.Now().Add(duration); time.Now().Before(end) && c.connect() == nil && sleep(ctx, 5*time.Millisecond); {
		c.redis.StrLen(ctx, fmt.Sprint("cold-", rand.IntN(coldKeys/4)))
	}
}
