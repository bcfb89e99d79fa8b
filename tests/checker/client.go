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

// replyTimeout is longer than any fault: a late acknowledgement constrains a history more than a timeout does.
const replyTimeout = 15 * time.Second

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
		ReadTimeout:              replyTimeout,
		DisableIdentity:          true,
		MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
		OnConnect: func(ctx context.Context, connection *redis.Conn) error {
			if c.consistency == "" {
				return nil
			}
			request := []any{"ANNULUS", "CONSISTENCY"}
			for _, word := range strings.Fields(c.consistency) {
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

// execute sends op on the open connection and fills in its result. The error is a reply that the documentation does not allow.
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
		op.outcome, op.reply, err = refused, err.Error(), nil
	case errors.As(err, &serverError):
		op.reply = err.Error()
		op.outcome, err = outcomeOf(op.command, op.reply)
	default:
		op.outcome, op.reply, err = unknown, err.Error(), nil
		c.close()
	}
	if op.command.isRead() {
		op.outcome = refused
	}
	return op, err
}

func (c *client) send(ctx context.Context, key string, op operation) (any, error) {
	if op.command.isTransaction() {
		replies, err := c.transact(ctx, key, op.argument)
		return transactionText(replies), err
	}
	return c.redis.Do(ctx, request(key, op)...).Result()
}

func request(key string, op operation) []any {
	switch op.command {
	case set, rpush, incrBy:
		return []any{op.command.String(), key, op.argument}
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

// text converts a reply for the model. An MGET with two equal values becomes that value.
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

// outcomeOf follows the table of errors in docs/redis.md.
func outcomeOf(c command, message string) (outcome, error) {
	switch prefix, _, _ := strings.Cut(message, " "); prefix {
	case "UNCERTAIN", "IOERR":
		return unknown, nil
	case "CLUSTERDOWN":
		if c.isPlainWrite() || c.isTransaction() {
			return unknown, nil
		}
		return refused, nil
	case "LOADING", "OVERLOADED", "TRYAGAIN", "DISKFULL":
		if c == mset { // The other key may have been written.
			return unknown, nil
		}
		return refused, nil
	}
	return refused, fmt.Errorf("unexpected reply to %s: %s", c, message)
}
