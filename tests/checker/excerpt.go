package main

import (
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// excerptTimeout limits each search for an excerpt. After a timeout, the excerpt stays longer.
const excerptTimeout = 200 * time.Millisecond

// excerpt shortens an illegal history. Each reduction would keep a legal history legal, so the excerpt alone proves the violation.
func excerpt(h history) history {
	reduce := func(shorter history) bool {
		isIllegal := checker{timeout: excerptTimeout}.search(shorter) == porcupine.Illegal
		if isIllegal {
			h = shorter
		}
		return isIllegal
	}
	for _, end := range h.times(operation.deadline) {
		if reduce(h.until(end)) {
			break
		}
	}
	for _, start := range slices.Backward(h.times(func(op operation) time.Duration { return op.call })) {
		if shorter := h.since(start); len(shorter) < len(h) && reduce(shorter) {
			break
		}
	}
	// Removing a read can make a write removable.
	for length := len(h) + 1; len(h) < length; {
		length = len(h)
		for i := len(h) - 1; i >= 0; i-- {
			if h[i].isReadOnly() || h.isUnobserved(h[i]) {
				reduce(slices.Delete(slices.Clone(h), i, i+1))
			}
		}
	}
	return h
}

// withSourceWrites adds the writes of the values that an excerpt reads, refused ones included, to help with debugging.
func (h history) withSourceWrites(complete history) history {
	return slices.Concat(h, complete.without(func(write operation) bool {
		isRead := func(op operation) bool {
			return op.command.isRead() && slices.Contains(strings.Split(op.reply, separator), write.argument)
		}
		isShown := func(op operation) bool { return op.call == write.call && op.node == write.node }
		return write.argument == absent || !slices.ContainsFunc(h, isRead) || slices.ContainsFunc(h, isShown)
	}))
}

func (h history) times(of func(operation) time.Duration) []time.Duration {
	var times []time.Duration
	for _, op := range h {
		times = append(times, of(op))
	}
	slices.Sort(times)
	return times
}

// until omits the operations that were sent after end, except for writes that an earlier operation may have observed.
func (h history) until(end time.Duration) history {
	h = h.without(func(op operation) bool { return op.call > end || op.isReadOnly() && op.ret > end })
	for i, op := range h {
		if op.outcome == acknowledged && op.ret > end && !op.command.isPlainWrite() {
			h[i].outcome, h[i].reply = unknown, "its reply came after this excerpt"
		}
	}
	return h
}

// since replaces the operations that ended before start with an arbitrary value.
func (h history) since(start time.Duration) history {
	h = h.without(func(op operation) bool { return op.deadline() < start || op.isReadOnly() && op.call < start })
	for i, op := range h {
		if op.outcome == acknowledged && op.call < start {
			h[i].outcome, h[i].reply = unknown, "acknowledged, but may precede this excerpt"
		}
	}
	return append(history{{command: unknownStart, call: -2, ret: -1}}, h...)
}

// isUnobserved reports whether write is a plain write on which no reply can depend.
func (h history) isUnobserved(write operation) bool {
	return write.command.isPlainWrite() && !slices.ContainsFunc(h, func(op operation) bool {
		isBlind := op.command.isPlainWrite() || op.command == unknownStart
		return !isBlind && op.deadline() >= write.call && (!op.command.isRead() || op.reply == write.argument)
	})
}
