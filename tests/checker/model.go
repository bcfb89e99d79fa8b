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
	if op.command.isTransaction() {
		return applyTransaction(value, op)
	}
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
	case incrBy:
		number, _ := strconv.Atoi(value)
		amount, _ := strconv.Atoi(op.argument)
		next = strconv.Itoa(number + amount)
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
	case unknownStart:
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
	case op.command.isRead(), op.command == incr, op.command == incrBy:
		return op.reply
	case op.command == setNX && op.reply == "1":
		return op.argument
	case op.command == unlock && op.reply == "1":
		return absent
	}
	return anyValue
}

var model = porcupine.Model{
	Init: func() any { return absent },
	Step: func(before, input, _ any) (bool, any) {
		after, isLegal := apply(before.(string), input.(operation))
		return isLegal, after
	},
	DescribeOperation: func(input, _ any) string { return input.(operation).String() },
	DescribeState:     func(value any) string { return strconv.Quote(value.(string)) },
}

// toPorcupine converts a history for Porcupine.
func toPorcupine(h history) []porcupine.Operation {
	operations := make([]porcupine.Operation, len(h))
	for i, op := range h {
		operations[i] = porcupine.Operation{ClientId: i, Input: op, Call: int64(op.call), Return: int64(op.deadline())}
	}
	return operations
}
