package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"
)

// A transaction is one operation on a group of keys in random slots. The model treats the group as one object, and a history of
// it is linearizable exactly if its transactions are strictly serializable.
//
// The operation's argument is its form and its steps, such as "exec/RPUSH:2:100/LRANGE:0:". Its reply has a part for each step.
const (
	groupSize     = 4
	stepSeparator = "/"
)

// The forms in which a transaction is sent.
const (
	byExec   = "exec"   // MULTI and EXEC
	byWatch  = "watch"  // WATCH and the reads, then the writes between MULTI and EXEC
	byScript = "script" // EVAL
)

// stepsScript executes one command on each key. Each has three arguments: its name, and its own arguments or empty strings.
const stepsScript = `local replies = {}
for i, key in ipairs(KEYS) do
	local command = {ARGV[3 * i - 2], key}
	for j = 3 * i - 1, 3 * i do
		if ARGV[j] ~= '' then command[#command + 1] = ARGV[j] end
	end
	replies[i] = redis.call(unpack(command))
end
return replies`

// step is one command of a transaction, on the key with this index in the group.
type step struct {
	command  command
	key      int
	argument string
}

// drawTransaction returns the argument of a random transaction. The value is unique in its group. No key is in two steps.
func drawTransaction(c command, value int) string {
	keys := rand.Perm(groupSize)
	var steps []step
	switch c {
	case readLists, audit:
		for _, key := range keys {
			steps = append(steps, step{map[command]command{readLists: lrange, audit: get}[c], key, ""})
		}
	case transfer:
		steps = []step{{incrBy, keys[0], strconv.Itoa(-value)}, {incrBy, keys[1], strconv.Itoa(value)}}
	case appendLists:
		steps = []step{{rpush, keys[0], strconv.Itoa(value)}}
		for _, key := range keys[1 : 2+rand.IntN(groupSize-1)] {
			steps = append(steps, pick([]step{{rpush, key, strconv.Itoa(value)}, {lrange, key, ""}}))
		}
	}
	words := []string{pick([]string{byExec, byExec, byWatch, byScript, byScript})}
	for _, s := range steps {
		words = append(words, fmt.Sprintf("%s:%d:%s", s.command, s.key, s.argument))
	}
	return strings.Join(words, stepSeparator)
}

func parseTransaction(argument string) (form string, steps []step) {
	words := strings.Split(argument, stepSeparator)
	for _, word := range words[1:] {
		fields := strings.Split(word, ":")
		key, _ := strconv.Atoi(fields[1])
		steps = append(steps, step{command(slices.Index(commandNames[:], fields[0])), key, fields[2]})
	}
	return words[0], steps
}

// applyTransaction applies all steps at one instant. The state is the values of the group's keys, or one value that all have.
func applyTransaction(state string, op operation) (string, bool) {
	values := strings.Split(state, stepSeparator)
	if len(values) == 1 {
		values = slices.Repeat(values, groupSize)
	}
	_, steps := parseTransaction(op.argument)
	replies := make([]string, len(steps))
	if op.outcome == acknowledged {
		if replies = strings.Split(strings.ReplaceAll(op.reply, "nil", absent), stepSeparator); len(replies) != len(steps) {
			return state, false
		}
	}
	for i, s := range steps {
		next, isLegal := apply(values[s.key], operation{command: s.command, argument: s.argument, outcome: op.outcome, reply: replies[i]})
		if !isLegal {
			return state, false
		}
		values[s.key] = next
	}
	return strings.Join(values, stepSeparator), true
}

func (s step) name(group string) string { return fmt.Sprintf("%s-%d", group, s.key) }

func (s step) request(group string) []any {
	return request(s.name(group), operation{command: s.command, argument: s.argument})
}

// errNotSent is a failure before EXEC was sent.
var errNotSent = errors.New("EXEC was not sent")

// transact sends a transaction, and returns the replies to its steps.
func (c *client) transact(ctx context.Context, group, argument string) ([]any, error) {
	form, steps := parseTransaction(argument)
	var (
		keys      []string
		requests  [][]any
		arguments []any
	)
	for _, s := range steps {
		words := s.request(group)
		keys, requests = append(keys, s.name(group)), append(requests, words)
		arguments = append(arguments, slices.Concat(words[:1], words[2:], []any{"", ""})[:3]...)
	}
	switch form {
	case byScript:
		return c.redis.Eval(ctx, stepsScript, keys, arguments...).Slice()
	case byExec:
		return multiExec(ctx, c.redis.TxPipeline(), requests)
	}
	var replies []any
	isSent := false
	err := c.redis.Watch(ctx, func(tx *redis.Tx) (err error) {
		replies, isSent, err = readThenWrite(ctx, tx, group, steps)
		return err
	}, keys...)
	if err != nil && !isSent {
		err = fmt.Errorf("%w: %w", errNotSent, err)
	}
	return replies, err
}

// readThenWrite reads watched keys one by one, and then writes in one transaction. INCRBY becomes GET and SET.
func readThenWrite(ctx context.Context, tx *redis.Tx, group string, steps []step) (replies []any, isSent bool, err error) {
	replies = make([]any, len(steps))
	// PING keeps a transaction without writes from being empty, which go-redis would not send.
	requests := slices.Repeat([][]any{{"PING"}}, len(steps))
	for i, s := range steps {
		switch s.command {
		case rpush:
			requests[i] = s.request(group)
		case incrBy:
			var balance int
			balance, err = tx.Get(ctx, s.name(group)).Int()
			amount, _ := strconv.Atoi(s.argument)
			replies[i], requests[i] = balance+amount, []any{"SET", s.name(group), balance + amount}
		default:
			read := redis.NewCmd(ctx, s.request(group)...)
			err = tx.Process(ctx, read)
			replies[i] = read.Val()
		}
		if err != nil && !errors.Is(err, redis.Nil) {
			return nil, false, err
		}
	}
	written, err := multiExec(ctx, tx.TxPipeline(), requests)
	for i, reply := range written {
		if steps[i].command == rpush {
			replies[i] = reply
		}
	}
	return replies, true, err
}

func multiExec(ctx context.Context, pipeline redis.Pipeliner, requests [][]any) ([]any, error) {
	var (
		commands []*redis.Cmd
		replies  []any
	)
	for _, words := range requests {
		commands = append(commands, pipeline.Do(ctx, words...))
	}
	_, err := pipeline.Exec(ctx)
	for _, sent := range commands {
		if err == nil || errors.Is(err, redis.Nil) {
			err = sent.Err()
		}
		replies = append(replies, sent.Val())
	}
	if errors.Is(err, redis.Nil) {
		err = nil
	}
	return replies, err
}

// transactionText converts the replies to the steps for the model.
func transactionText(replies []any) string {
	var parts []string
	for _, reply := range replies {
		parts = append(parts, text(lrange, reply))
		if parts[len(parts)-1] == absent {
			parts[len(parts)-1] = "nil"
		}
	}
	return strings.Join(parts, stepSeparator)
}
