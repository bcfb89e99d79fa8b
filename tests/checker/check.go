package main

import (
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// anomaly is a deviation from linearizability that the flag -tolerate can allow.
type anomaly string

// tornMGET is an MGET that sees only one of the two keys of a concurrent MSET written. Each key alone must still be linearizable.
const tornMGET anomaly = "torn-mget"

// verdict is the result of checking one history.
type verdict struct {
	result porcupine.CheckResult
	// anomalies are the tolerated anomalies that the history needs in order to be legal.
	anomalies []anomaly
	// evidence is the part of the history that is illegal or inconclusive. If the history is legal, evidence is all of it.
	evidence history
}

// checker checks histories for linearizability. A history is the operations on one key, or on one group of keys.
type checker struct {
	tolerated []anomaly
	timeout   time.Duration
}

// check first tries h without tolerating any anomaly, so that the verdict lists only the anomalies that h really needs.
func (c checker) check(h history) verdict {
	// A refused operation must have no effect.
	h = h.without(func(op operation) bool { return op.outcome == refused })
	// Each transaction with an unknown outcome multiplies the search space, so first try without those that no client observed.
	// If the rest is legal, so is h: the omitted transactions can be ordered last.
	if observed := h.without(h.isUnobservedTransaction); len(observed) < len(h) && c.search(observed) == porcupine.Ok {
		return verdict{result: porcupine.Ok, evidence: h}
	}
	result := c.search(h)
	untorn := h.without(h.isTornByPendingMSET)
	if result == porcupine.Ok || len(untorn) == len(h) || !slices.Contains(c.tolerated, tornMGET) {
		return verdict{result: result, evidence: h}
	}
	// To tolerate torn MGETs, the history must be legal without them, and the history of each key must be legal with them.
	for _, view := range []history{untorn, h.forKey(0), h.forKey(1)} {
		if result := c.search(view); result != porcupine.Ok {
			return verdict{result: result, evidence: view}
		}
	}
	return verdict{result: porcupine.Ok, anomalies: []anomaly{tornMGET}, evidence: h}
}

func (c checker) search(h history) porcupine.CheckResult {
	return porcupine.CheckOperationsTimeout(model, toPorcupine(h), c.timeout)
}

// isUnobservedTransaction reports whether op is a transaction with an unknown outcome that no client observed: the unique
// value that its first command writes is in no reply.
func (h history) isUnobservedTransaction(op operation) bool {
	if op.outcome != unknown || !op.command.isTransaction() {
		return false
	}
	_, steps := parseTransaction(op.argument)
	return !slices.ContainsFunc(h, func(other operation) bool {
		values := strings.Split(strings.ReplaceAll(other.reply, stepSeparator, separator), separator)
		return other.outcome == acknowledged && slices.Contains(values, steps[0].argument)
	})
}

// isTornByPendingMSET reports whether op is an MGET that returned two different values, and one of them came from an MSET that
// was still unacknowledged when the MGET was sent. The reply of an MGET lists a single value if both keys had the same value.
func (h history) isTornByPendingMSET(op operation) bool {
	values := strings.Split(op.reply, separator)
	return op.command == mget && len(values) == 2 && slices.ContainsFunc(h, func(write operation) bool {
		return write.command == mset && slices.Contains(values, write.argument) && write.deadline() >= op.call
	})
}

// forKey returns the history of key 0 or key 1 alone. Each MSET and MGET of the two keys becomes a SET or GET of that key.
func (h history) forKey(index int) history {
	view := slices.Clone(h)
	for i, op := range view {
		switch op.command {
		case mset:
			view[i].command = set
		case mget:
			values := strings.Split(op.reply, separator)
			view[i].command, view[i].reply = get, values[index%len(values)]
		}
	}
	return view
}
