package main

import (
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// anomaly is a deviation from linearizability that a run can be told to tolerate. README.md defines each.
type anomaly string

const tornMGET anomaly = "torn-mget"

// verdict is the result of checking one history.
type verdict struct {
	result porcupine.CheckResult
	// anomalies are the tolerated anomalies that the history needs in order to be legal.
	anomalies []anomaly
	// evidence is the part of the history that is illegal or inconclusive. Otherwise it is the whole history.
	evidence history
}

// checker checks histories.
type checker struct {
	tolerated []anomaly
	timeout   time.Duration
}

// check tries plain linearizability first, so that each use of a tolerated anomaly is counted.
func (c checker) check(h history) verdict {
	h = h.without(func(op operation) bool { return op.outcome == refused })
	// Each unknown transaction multiplies the search. If the history is legal without the unobserved ones, they can be ordered last.
	if seen := h.without(h.isUnobservedTransaction); len(seen) < len(h) && c.search(seen) == porcupine.Ok {
		return verdict{result: porcupine.Ok, evidence: h}
	}
	result := c.search(h)
	untorn := h.without(h.isTornByPendingMSET)
	if result == porcupine.Ok || len(untorn) == len(h) || !slices.Contains(c.tolerated, tornMGET) {
		return verdict{result: result, evidence: h}
	}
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

// isUnobservedTransaction reports whether op is a transaction with an unknown outcome whose value is in no reply.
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

// isTornByPendingMSET reports whether op is an MGET with two different values, one of which is from an MSET that had not been
// acknowledged when the MGET was sent.
func (h history) isTornByPendingMSET(op operation) bool {
	values := strings.Split(op.reply, separator)
	return op.command == mget && len(values) == 2 && slices.ContainsFunc(h, func(write operation) bool {
		return write.command == mset && slices.Contains(values, write.argument) && write.deadline() >= op.call
	})
}

// forKey is the history of one of the two keys of an MSET.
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
