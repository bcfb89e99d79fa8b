package main

import (
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// excerptTimeout limits each linearizability check of a shortened history. If a check times out, that shortening is not used.
const excerptTimeout = 200 * time.Millisecond

// excerpt shortens an illegal (non-linearizable) history to a part that is still illegal. No step below can make a legal history
// illegal, so the excerpt alone proves the violation.
//
// An operation is sent at op.call and returns at op.ret. op.deadline() is the latest time at which it can take effect: op.ret,
// or infinity if its outcome is unknown.
func excerpt(h history) history {
	keepIfIllegal := func(shorter history) bool {
		isIllegal := checker{timeout: excerptTimeout}.search(shorter) == porcupine.Illegal
		if isIllegal {
			h = shorter
		}
		return isIllegal
	}
	for _, end := range h.times(operation.deadline) {
		if keepIfIllegal(h.until(end)) {
			break
		}
	}
	for _, start := range slices.Backward(h.times(func(op operation) time.Duration { return op.call })) {
		if shorter := h.since(start); len(shorter) < len(h) && keepIfIllegal(shorter) {
			break
		}
	}
	// Remove single operations. Repeat until the history stops shrinking, because removing a read can make a write removable.
	for previousLength := len(h) + 1; len(h) < previousLength; {
		previousLength = len(h)
		for i := len(h) - 1; i >= 0; i-- {
			if h[i].isReadOnly() || h.isUnobserved(h[i]) {
				keepIfIllegal(slices.Delete(slices.Clone(h), i, i+1))
			}
		}
	}
	return h
}

// withSourceWrites adds context for debugging to the excerpt h: each write in the complete history whose value a read in h
// returns. It also adds writes that the server refused.
func (h history) withSourceWrites(complete history) history {
	return slices.Concat(h, complete.without(func(write operation) bool {
		readsValue := func(op operation) bool {
			return op.command.isRead() && slices.Contains(strings.Split(op.reply, separator), write.argument)
		}
		isSameWrite := func(op operation) bool { return op.call == write.call && op.node == write.node }
		// Drop operations that write no value, writes that h does not read, and writes that h already contains.
		return write.argument == absent || !slices.ContainsFunc(h, readsValue) || slices.ContainsFunc(h, isSameWrite)
	}))
}

// times returns timeOf(op) for each operation, in ascending order.
func (h history) times(timeOf func(operation) time.Duration) []time.Duration {
	var times []time.Duration
	for _, op := range h {
		times = append(times, timeOf(op))
	}
	slices.Sort(times)
	return times
}

// until returns the history up to end. It drops the operations that were sent later, and the read-only ones that returned later.
// Writes that were in flight at end stay, because a read may have observed them. Except for plain writes, their outcome becomes
// unknown, since their replies may depend on dropped operations.
func (h history) until(end time.Duration) history {
	h = h.without(func(op operation) bool { return op.call > end || op.isReadOnly() && op.ret > end })
	for i, op := range h {
		if op.outcome == acknowledged && op.ret > end && !op.command.isPlainWrite() {
			h[i].outcome, h[i].reply = unknown, "its reply came after this excerpt"
		}
	}
	return h
}

// since returns the history from start on. It drops the operations that ended earlier, and the read-only ones that were sent
// earlier. The outcome of acknowledged writes that were in flight at start becomes unknown.
func (h history) since(start time.Duration) history {
	h = h.without(func(op operation) bool { return op.deadline() < start || op.isReadOnly() && op.call < start })
	for i, op := range h {
		if op.outcome == acknowledged && op.call < start {
			h[i].outcome, h[i].reply = unknown, "acknowledged, but may precede this excerpt"
		}
	}
	// unknownStart lets the key start with any value. Its negative times order it before all real operations.
	return append(history{{command: unknownStart, call: -2, ret: -1}}, h...)
}

// isUnobserved reports whether write is a plain write on which no reply can depend.
func (h history) isUnobserved(write operation) bool {
	return write.command.isPlainWrite() && !slices.ContainsFunc(h, func(op operation) bool {
		ignoresOldValue := op.command.isPlainWrite() || op.command == unknownStart
		return !ignoresOldValue && op.deadline() >= write.call && (!op.command.isRead() || op.reply == write.argument)
	})
}
