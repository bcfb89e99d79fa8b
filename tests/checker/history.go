// This file defines the histories that are checked for linearizability: the operations that clients sent, and their outcomes.

package main

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

// command is what an operation does to its key.
type command int

const (
	get command = iota
	set
	del
	incr
	setNX
	unlock // a script that deletes the key if it has the given value
	rpush
	lrange
	mset
	mget
	incrBy // only as a step of a transaction
	// See pipeline.go.
	countedDel // a DEL whose reply is checked
	produce    // a pipeline that stores a job, and pushes it to a queue
	consume    // reads a queue, and then its jobs
	// Transactions on a group of keys in several slots: see transaction.go.
	readLists   // reads every list of the group
	appendLists // appends to some lists, and may read others
	audit       // reads every counter of the group
	transfer    // moves an amount from one counter to another
	// The workload "watch" also uses a group of keys: see pipeline.go.
	readLog    // a plain LRANGE of the log
	overwrite  // a plain SET of the watched key
	logWatched // reads the watched key, and appends to the log in a transaction
	// unknownStart is a placeholder for the omitted operations at the start of a shortened history. After it, the key may have
	// any value. No client sends it.
	unknownStart
)

var commandNames = [...]string{
	"GET", "SET", "DEL", "INCR", "SETNX", "UNLOCK", "RPUSH", "LRANGE", "MSET", "MGET", "INCRBY",
	"DELCOUNT", "PRODUCE", "CONSUME",
	"READ", "APPEND", "AUDIT", "TRANSFER", "READLOG", "OVERWRITE", "LOG", "(any value)",
}

func (c command) String() string { return commandNames[c] }

func (c command) isRead() bool {
	return slices.Contains([]command{get, lrange, mget, readLists, audit, consume, readLog}, c)
}

func (c command) isTransaction() bool { return readLists <= c && c <= logWatched }

// isPlainWrite reports whether Annulus orders the command by timestamp rather than by consensus.
func (c command) isPlainWrite() bool { return c == set || c == del || c == mset }

// outcome is what the client knows about the effect of an operation.
type outcome int

const (
	// acknowledged: the operation took effect between its call and its return.
	acknowledged outcome = iota
	// unknown: the operation may take effect at any time after its call, or never.
	unknown
	// refused: the operation must have no effect.
	refused
)

const (
	// absent is the value of a key that does not exist, and of an empty list.
	absent = ""
	// separator joins the elements of a list and the values of an MGET.
	separator = ","
	// never is the deadline of an operation that may take effect at any later time.
	never = time.Duration(math.MaxInt64)
)

// operation is one request of a client. Times count from the start of the run, on the monotonic clock.
type operation struct {
	command  command
	argument string
	node     int           // the node that received the request
	call     time.Duration // when the request was sent
	ret      time.Duration // when the request returned
	outcome  outcome
	// reply is the result of an acknowledged operation: a value or a number. A conditional write has "1" if it wrote, and
	// otherwise "0". If the operation was not acknowledged, reply is the error message.
	reply string
}

// deadline is the latest time at which the operation can take effect.
func (op operation) deadline() time.Duration {
	if op.outcome == unknown {
		return never
	}
	return op.ret
}

// isReadOnly reports whether the operation is known to have changed nothing.
func (op operation) isReadOnly() bool {
	isConditional := op.command == setNX || op.command == unlock
	return op.command.isRead() || isConditional && op.outcome == acknowledged && op.reply == "0"
}

func (op operation) String() string {
	request := strings.TrimSpace(op.command.String() + " " + op.argument)
	switch {
	case op.command == unknownStart:
		return request
	case op.outcome == unknown:
		return request + " -> unknown: " + op.reply
	case op.outcome == refused:
		return request + " -> refused: " + op.reply
	}
	values := strings.Split(op.reply, separator)
	for i, value := range values {
		if value == absent {
			values[i] = "nil"
		}
	}
	return request + " -> " + strings.Join(values, separator)
}

// history is the operations that are checked together. They share one key, the two keys of an MSET, or one group of keys that
// transactions access.
type history []operation

func (h history) without(isDropped func(operation) bool) history {
	return slices.DeleteFunc(slices.Clone(h), isDropped)
}

// String returns a line for each operation, in the order of their calls.
func (h history) String() string {
	sorted := slices.Clone(h)
	slices.SortStableFunc(sorted, func(a, b operation) int { return int(a.call - b.call) })
	var text strings.Builder
	for _, op := range sorted {
		if op.command == unknownStart {
			text.WriteString("    (earlier operations omitted; no initial value explains the following)\n")
			continue
		}
		fmt.Fprintf(&text, "    %9.4f .. %9.4f s  node-%d  %s\n", op.call.Seconds(), op.ret.Seconds(), op.node, op)
	}
	return text.String()
}
