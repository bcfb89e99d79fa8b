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

// A transaction is one operation on a group of keys in random slots. The Porcupine model treats the group as one object. The group's
// history is then linearizable if and only if its transactions are strictly serializable.
//
// A transaction is encoded in operation.argument, for example as "exec/RPUSH:2:100/LRANGE:0:". The first part is the form (see below).
// Each other part is a step, as COMMAND:KEY_INDEX:ARGUMENT. operation.reply joins the replies to the steps with stepSeparator.
const (
	groupSize     = 4
	stepSeparator = "/"
)

// The forms in which a transaction is sent.
const (
	formExec   = "exec"   // MULTI and EXEC
	formWatch  = "watch"  // WATCH and the reads, then the writes between MULTI and EXEC
	formScript = "script" // EVAL
)

// stepsScript executes one command on each key. ARGV has three entries per key: the command's name, and its two arguments after the
// key. Unused arguments are empty strings.
const stepsScript = `local replies = {}
for i, key in ipairs(KEYS) do
	local command = {ARGV[3 * i - 2], key}
	for j = 3 * i - 1, 3 * i do
		if ARGV[j] ~= '' then command[#command + 1] = ARGV[j] end
	end
	replies[i] = redis.call(unpack(command))
end
return replies`

// step is one command of a transaction, on one key of the group.
type step struct {
	command  command
	keyIndex int
	argument string
}

// drawTransaction returns a random encoded transaction of kind c. No key is in two steps, and value must be unique within the group.
//
//   - readLists reads all keys with LRANGE.
//   - audit reads all keys with GET.
//   - transfer subtracts value from one counter and adds it to another.
//   - appendLists appends value to one list, and appends to or reads some of the other lists.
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
	words := []string{pick([]string{formExec, formExec, formWatch, formScript, formScript})}
	for _, s := range steps {
		words = append(words, fmt.Sprintf("%s:%d:%s", s.command, s.keyIndex, s.argument))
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

// applyTransaction applies all steps at one instant. It returns the next state, and whether Redis could have given op's reply.
// A state joins the values of the group's keys with stepSeparator. A state with a single value means that all keys have that value.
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
		next, isLegal := apply(values[s.keyIndex], operation{command: s.command, argument: s.argument, outcome: op.outcome, reply: replies[i]})
		if !isLegal {
			return state, false
		}
		values[s.keyIndex] = next
	}
	return strings.Join(values, stepSeparator), true
}

func (s step) keyName(group string) string { return fmt.Sprintf("%s-%d", group, s.keyIndex) }

func (s step) request(group string) []any {
	return request(s.keyName(group), operation{command: s.command, argument: s.argument})
}

// errNotSent marks a failure before EXEC was sent, so the transaction has had no effect.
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
		keys, requests = append(keys, s.keyName(group)), append(requests, words)
		// For stepsScript: omit the key (words[1]), and pad to three entries.
		arguments = append(arguments, slices.Concat(words[:1], words[2:], []any{"", ""})[:3]...)
	}
	switch form {
	case formPlain:
		reply, err := c.redis.Do(ctx, requests[0]...).Result()
		return []any{reply}, err
	case formScript:
		return c.redis.Eval(ctx, stepsScript, keys, arguments...).Slice()
	case formExec:
		return multiExec(ctx, c.redis.TxPipeline(), requests)
	}
	// The remaining form is formWatch.
	var replies []any
	isExecSent := false
	err := c.redis.Watch(ctx, func(tx *redis.Tx) (err error) {
		replies, isExecSent, err = readThenWrite(ctx, tx, group, steps)
		return err
	}, keys...)
	if err != nil && !isExecSent {
		err = fmt.Errorf("%w: %w", errNotSent, err)
	}
	return replies, err
}

// readThenWrite reads watched keys one by one, and then writes in one transaction. INCRBY becomes GET and SET.
func readThenWrite(ctx context.Context, tx *redis.Tx, group string, steps []step) (replies []any, isExecSent bool, err error) {
	replies = make([]any, len(steps))
	// Steps that only read become PING. Otherwise a read-only transaction would be empty, and go-redis would not send it.
	requests := slices.Repeat([][]any{{"PING"}}, len(steps))
	for i, s := range steps {
		switch s.command {
		case rpush:
			requests[i] = s.request(group)
		case incrBy:
			var balance int
			balance, err = tx.Get(ctx, s.keyName(group)).Int()
			amount, _ := strconv.Atoi(s.argument)
			replies[i], requests[i] = balance+amount, []any{"SET", s.keyName(group), balance + amount}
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

// transactionText encodes the steps' replies as operation.reply. A missing key or an empty list is written as "nil".
func transactionText(replies []any) string {
	var parts []string
	for _, reply := range replies {
		// text treats all commands that a step can have alike, so lrange stands for any of them.
		parts = append(parts, text(lrange, reply))
		if parts[len(parts)-1] == absent {
			parts[len(parts)-1] = "nil"
		}
	}
	return strings.Join(parts, stepSeparator)
}
