package main

import (
	"strconv"
	"strings"

	"github.com/anishathalye/porcupine"
)

// anyValue is the value of a key at the start of an excerpt, until a reply reveals it.
const anyValue = "?"

// apply is the sequential specification: it returns the key's next value, and whether Redis could have given the reply.
// An operation with an unknown outcome allows any reply. If it never took effect, Porcupine orders it last.
func apply(value string, op operation) (string, bool) {
	if value == anyValue {
		return applyToAnyValue(op), true
	}
	next, reply := value, op.reply
	switch op.command {
	case get, lrange, mget:
		reply = value
	case set, mset:
		next = op.argument
	case del: // Its reply is documented as approximate.
		next = absent
	case incr:
		number, _ := strconv.Atoi(value) // An absent key counts as 0.
		next = strconv.Itoa(number + 1)
		reply = next
	case setNX:
		if reply = "0"; value == absent {
			next, reply = op.argument, "1"
		}
	case unlock:
		if reply = "0"; value == op.argument {
			next, reply = absent, "1"
		}
	case rpush:
		next = strings.TrimPrefix(value+separator+op.argument, separator)
		reply = strconv.Itoa(strings.Count(next, separator) + 1)
	case forget:
		next = anyValue
	}
	return next, op.outcome == unknown || reply == op.reply
}

func applyToAnyValue(op operation) string {
	switch {
	case op.command.isPlainWrite():
		return op.argument
	case op.outcome == unknown:
		return anyValue
	case op.command.isRead(), op.command == incr:
		return op.reply
	case op.command == setNX && op.reply == "1":
		return op.argument
	case op.command == unlock && op.reply == "1":
		return absent
	}
	return anyValue
}

// operationSet has a bit for each operation of a history.
type operationSet uint64

const operationsMax = 64

// step is an operation, and its relation to the early reads of its history.
//
// An early read returns the value of a plain write that has not taken effect yet. The write then has to take effect before
// every plain write that is sent after that read has returned.
type step struct {
	operation
	bit operationSet
	// sources are the plain writes that this read may see early.
	sources operationSet
	// readers are the reads that may see this plain write early.
	readers operationSet
	// earlierReads are the reads that returned before this plain write was sent.
	earlierReads operationSet
}

type state struct {
	value string
	// applied are the plain writes that have taken effect, among those that may be seen early.
	applied operationSet
	// early are the early reads whose writes have not taken effect.
	early operationSet
}

func (s state) next(step step) (state, bool) {
	mayBeEarly := step.sources&^s.applied != 0
	if s.value == anyValue && mayBeEarly {
		return s, true // An early read reveals nothing about the value.
	}
	value, isLegal := apply(s.value, step.operation)
	if !isLegal {
		s.early |= step.bit
		return s, mayBeEarly
	}
	if step.readers != 0 {
		s.applied |= step.bit
	}
	isOvertaking := s.early&step.earlierReads != 0
	s.value, s.early = value, s.early&^step.readers
	return s, !isOvertaking
}

var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(before, input, _ any) (bool, any) {
		after, isLegal := before.(state).next(input.(step))
		return isLegal, after
	},
	DescribeOperation: func(input, _ any) string { return input.(step).String() },
	DescribeState:     func(s any) string { return strconv.Quote(s.(state).value) },
}

// steps converts a history for Porcupine. Without allowsEarlyReads, the model is plain linearizability.
func steps(h history, allowsEarlyReads bool) []porcupine.Operation {
	if len(h) > operationsMax {
		panic("a history is too long for an operationSet")
	}
	operations := make([]porcupine.Operation, len(h))
	for i, op := range h {
		step := step{operation: op, bit: 1 << i}
		for j, other := range h {
			switch {
			case !allowsEarlyReads:
			case maySeeEarly(op, other):
				step.sources |= 1 << j
			case maySeeEarly(other, op):
				step.readers |= 1 << j
			case op.command.isPlainWrite() && other.command.isRead() && other.ret < op.call:
				step.earlierReads |= 1 << j
			}
		}
		operations[i] = porcupine.Operation{ClientId: i, Input: step, Call: int64(op.call), Return: int64(op.deadline())}
	}
	return operations
}

func maySeeEarly(read, write operation) bool {
	overlaps := write.call <= read.ret && read.call <= write.deadline()
	return read.command.isRead() && write.command.isPlainWrite() && write.argument == read.reply && overlaps
}
