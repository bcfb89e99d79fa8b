package main

import (
	"strconv"
	"strings"

	"github.com/anishathalye/porcupine"
)

// anyValue is the value of a key while it is unknown, until a reply reveals it. This is the case at the start of an excerpt: a part
// of a failed history that is cut out for the report. An excerpt begins with the pseudo-command unknownStart.
const anyValue = "?"

// apply is the sequential specification: it returns the key's next value, and whether Redis could have given the reply.
// Values are strings: a missing key is absent (the empty string), and a list is its elements joined by separator.
// An operation with an unknown outcome allows any reply. If it never took effect, Porcupine orders it last.
func apply(value string, op operation) (string, bool) {
	if op.command.isTransaction() { // For these commands, value is the state of a whole group of keys.
		return applyTransaction(value, op)
	}
	if value == anyValue {
		return applyToAnyValue(op), true
	}
	next, expectedReply := value, op.reply
	switch op.command {
	case get, lrange, mget:
		expectedReply = value
	case set, mset:
		next = op.argument
	case del: // The reply is not checked, because the count may be wrong while a node fails.
		next = absent
	case countedDel:
		if next, expectedReply = absent, "1"; value == absent {
			expectedReply = "0"
		}
	case produce, consume:
		return applyToQueue(value, op)
	case incr:
		number, _ := strconv.Atoi(value) // An absent key counts as 0.
		next = strconv.Itoa(number + 1)
		expectedReply = next
	case incrBy:
		number, _ := strconv.Atoi(value)
		amount, _ := strconv.Atoi(op.argument)
		next = strconv.Itoa(number + amount)
		expectedReply = next
	case setNX:
		if expectedReply = "0"; value == absent {
			next, expectedReply = op.argument, "1"
		}
	case unlock: // A script that deletes the key if its value is op.argument.
		if expectedReply = "0"; value == op.argument {
			next, expectedReply = absent, "1"
		}
	case rpush:
		next = strings.TrimPrefix(value+separator+op.argument, separator)
		expectedReply = strconv.Itoa(strings.Count(next, separator) + 1)
	case unknownStart:
		next = anyValue
	}
	return next, op.outcome == unknown || expectedReply == op.reply
}

// applyToAnyValue returns the next value of a key whose value was unknown, or anyValue if op does not reveal it.
func applyToAnyValue(op operation) string {
	switch {
	case op.command.isPlainWrite(): // The argument of a DEL is absent.
		return op.argument
	case op.command == countedDel:
		return absent
	case op.outcome == unknown, op.command == consume:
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

// toPorcupine converts a history for Porcupine. An operation with an unknown outcome never returns: its deadline is infinite.
func toPorcupine(h history) []porcupine.Operation {
	operations := make([]porcupine.Operation, len(h))
	for i, op := range h {
		operations[i] = porcupine.Operation{ClientId: i, Input: op, Call: int64(op.call), Return: int64(op.deadline())}
	}
	return operations
}
