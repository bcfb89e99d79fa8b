// This file sends the operations of a linearizability test to a node, and records their outcomes. An operation is acknowledged
// (it took effect), refused (it must have no effect), or unknown (it may take effect at any later time, or never).

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"
)

// replyTimeout is longer than any injected fault, so that clients get late replies instead of timing out. A reply lets the checker
// verify more than an unknown outcome does.
const replyTimeout = 15 * time.Second

// unlockScript deletes a lock only if it still has the caller's value.
const unlockScript = `if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0`

// client is one connection to one node. It never sends a command twice.
type client struct {
	node int
	port int
	// consistency is the arguments of ANNULUS CONSISTENCY; empty for the default.
	consistency string
	redis       *redis.Client
}

// connect opens a connection if the client has none.
func (c *client) connect() error {
	if c.redis != nil {
		return nil
	}
	c.redis = redis.NewClient(&redis.Options{
		Addr:                     fmt.Sprintf("127.0.0.1:%d", c.port),
		MaxRetries:               -1,
		DialerRetries:            1,
		DialerRetryTimeout:       time.Millisecond,
		PoolSize:                 1,
		PipelinePoolSize:         -1, // Otherwise pipelines use a connection of their own.
		ReadTimeout:              replyTimeout,
		DisableIdentity:          true,
		MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
		OnConnect: func(ctx context.Context, connection *redis.Conn) error {
			if c.consistency == "" {
				return nil
			}
			request := []any{"ANNULUS", "CONSISTENCY"}
			for word := range strings.FieldsSeq(c.consistency) {
				request = append(request, word)
			}
			return connection.Do(ctx, request...).Err()
		},
	})
	err := c.redis.Ping(context.Background()).Err()
	if err != nil {
		c.close()
	}
	return err
}

func (c *client) close() {
	if c.redis != nil {
		_ = c.redis.Close()
		c.redis = nil
	}
}

// execute sends op on the open connection, and returns op with its call time, return time, outcome and reply. It returns an error
// only if the node sends an error reply that the documentation does not allow.
func (c *client) execute(key string, op operation, now func() time.Duration) (operation, error) {
	op.node, op.call = c.node, now()
	reply, err := c.send(context.Background(), key, op)
	op.ret = now()
	var serverError redis.Error
	switch {
	case err == nil, errors.Is(err, redis.Nil):
		op.reply = text(op.command, reply)
		return op, nil
	case errors.Is(err, redis.TxFailedErr), errors.Is(err, errNotSent):
		// A watched key has changed, or the transaction failed before its EXEC was sent.
		op.outcome, op.reply, err = refused, err.Error(), nil
	case errors.As(err, &serverError):
		op.reply = err.Error()
		op.outcome, err = outcomeOf(op.command, op.reply)
	default:
		op.outcome, op.reply, err = unknown, err.Error(), nil
		c.close()
	}
	// A failed read never has an effect, whatever the error.
	if op.command.isRead() {
		op.outcome = refused
	}
	return op, err
}

func (c *client) send(ctx context.Context, key string, op operation) (any, error) {
	if op.command.isTransaction() {
		// For a transaction, key names a group of keys, and op.argument describes the steps.
		replies, err := c.transact(ctx, key, op.argument)
		return transactionText(replies), err
	}
	switch op.command {
	case produce:
		return c.produce(ctx, key, op.argument)
	case consume:
		return c.consume(ctx, key)
	}
	return c.redis.Do(ctx, request(key, op)...).Result()
}

// request returns the Redis command for op.
func request(key string, op operation) []any {
	switch op.command {
	case set, rpush, incrBy:
		return []any{op.command.String(), key, op.argument}
	case countedDel:
		return []any{"DEL", key}
	case setNX:
		return []any{"SET", key, op.argument, "NX"}
	case unlock:
		return []any{"EVAL", unlockScript, 1, key, op.argument}
	case lrange:
		return []any{"LRANGE", key, 0, -1}
	case mset:
		return []any{"MSET", "{" + key + "}a", op.argument, "{" + key + "}b", op.argument}
	case mget:
		return []any{"MGET", "{" + key + "}a", "{" + key + "}b"}
	}
	return []any{op.command.String(), key}
}

// text converts a reply to the string that Porcupine's model of a key expects. The model treats the two keys of an MSET as one
// register, so an MGET that returns two equal values becomes that single value.
func text(c command, reply any) string {
	if c == setNX {
		if reply == nil {
			return "0"
		}
		return "1"
	}
	switch reply := reply.(type) {
	case nil:
		return absent
	case []any:
		var values []string
		for _, value := range reply {
			values = append(values, text(c, value))
		}
		if c == mget && len(values) == 2 && values[0] == values[1] {
			return values[0]
		}
		return strings.Join(values, separator)
	}
	return fmt.Sprint(reply)
}

// outcomeOf returns the outcome that an error reply implies, according to the table of errors in docs/redis.md.
func outcomeOf(c command, message string) (outcome, error) {
	// A WATCH has failed earlier on this connection, and go-redis has not sent UNWATCH.
	if message == "EXECABORT Transaction discarded because a watched key could not be read." {
		return refused, nil
	}
	switch prefix, _, _ := strings.Cut(message, " "); prefix {
	case "UNCERTAIN", "IOERR":
		return unknown, nil
	case "CLUSTERDOWN":
		if c.isPlainWrite() || c == overwrite || c == countedDel {
			return unknown, nil
		}
		return refused, nil
	case "LOADING", "OVERLOADED", "TRYAGAIN", "DISKFULL":
		if c == mset { // One of its two keys may have been written.
			return unknown, nil
		}
		return refused, nil
	}
	return refused, fmt.Errorf("unexpected reply to %s: %s", c, message)
}
