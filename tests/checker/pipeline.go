// This file defines the workloads that check the order of a pipeline's writes, WATCH against plain writes, and the count of DEL.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"
)

// A producer stores a job in two keys, and pushes its number to a queue, all in one pipeline. A consumer reads the queue, and then the
// jobs that it lists. The model is the queue alone, in which the numbers have these suffixes.
const (
	// incomplete marks a job that a consumer has not found complete.
	incomplete = "!"
	// mayBeIncomplete marks a job of which a write has failed. Such a write has no order.
	mayBeIncomplete = "?"
)

// formPlain sends the only step of a "transaction" as an ordinary command.
const formPlain = "plain"

// The keys of the workload "watch", as indexes in their group.
const (
	watchedKey = 0
	logKey     = 1
)

// pipelineWorkloads keep their guarantees while a node fails.
var pipelineWorkloads = []workload{
	{"order", []command{consume, produce}},
	{"watch", []command{readLog, readLog, overwrite, overwrite, logWatched, logWatched}},
}

// tokenWorkload checks the count that DEL returns, which is exact only while no node fails.
var tokenWorkload = workload{"token", []command{get, set, set, countedDel, countedDel, countedDel}}

// drawWatchOperation returns the encoded steps of an operation of the workload "watch". The key that logWatched reads is written only
// by plain writes. If one of them overtakes the transaction, a reader of the log sees the two in the wrong order.
func drawWatchOperation(c command, value int) string {
	switch c {
	case readLog:
		return fmt.Sprintf("%s/LRANGE:%d:", formPlain, logKey)
	case overwrite:
		return fmt.Sprintf("%s/SET:%d:%d", formPlain, watchedKey, value)
	}
	return fmt.Sprintf("%s/RPUSH:%d:%d/GET:%d:", formWatch, logKey, value, watchedKey)
}

func jobKey(queue, job string) string { return queue + "-job-" + job }

func payloadKey(queue, job string) string { return queue + "-payload-" + job }

// produce sends the pipeline of a job. It returns the reply to the push, followed by mayBeIncomplete if an earlier write has failed.
func (c *client) produce(ctx context.Context, queue, job string) (any, error) {
	pipeline := c.redis.Pipeline()
	stores := []*redis.Cmd{
		pipeline.Do(ctx, "HSET", jobKey(queue, job), "attempts", 0),
		pipeline.Do(ctx, "SET", payloadKey(queue, job), "first"),
		pipeline.Do(ctx, "SET", payloadKey(queue, job), job),
		pipeline.Do(ctx, "HINCRBY", jobKey(queue, job), "attempts", 1),
	}
	push := pipeline.Do(ctx, "RPUSH", queue, job)
	if _, err := pipeline.Exec(ctx); err != nil && !errors.As(err, new(redis.Error)) {
		return nil, err
	}
	number, err := push.Int()
	length := strconv.Itoa(number)
	if slices.ContainsFunc(stores, func(store *redis.Cmd) bool { return store.Err() != nil }) {
		length += mayBeIncomplete
	}
	return length, err
}

// consume returns the jobs in a queue, and marks those that are incomplete.
func (c *client) consume(ctx context.Context, queue string) (any, error) {
	jobs, err := c.redis.LRange(ctx, queue, 0, -1).Result()
	if err != nil || len(jobs) == 0 {
		return nil, err
	}
	pipeline := c.redis.Pipeline()
	var reads [][2]*redis.StringCmd
	for _, job := range jobs {
		attempts := pipeline.HGet(ctx, jobKey(queue, job), "attempts")
		reads = append(reads, [2]*redis.StringCmd{attempts, pipeline.Get(ctx, payloadKey(queue, job))})
	}
	if _, err := pipeline.Exec(ctx); err != nil && !errors.Is(err, redis.Nil) {
		return nil, err
	}
	for i, read := range reads {
		for _, command := range read {
			if err := command.Err(); err != nil && !errors.Is(err, redis.Nil) {
				return nil, err
			}
		}
		if read[0].Val() != "1" || read[1].Val() != jobs[i] {
			jobs[i] += incomplete
		}
	}
	return strings.Join(jobs, separator), nil
}

// applyToQueue returns the next state of a queue, and whether Redis could have given the reply of op.
func applyToQueue(queue string, op operation) (string, bool) {
	split := func(list string) []string {
		return strings.FieldsFunc(list, func(r rune) bool { return string(r) == separator })
	}
	if op.command == consume {
		return queue, slices.EqualFunc(split(queue), split(op.reply), func(job, found string) bool {
			number, isExcused := strings.CutSuffix(job, mayBeIncomplete)
			return found == number || isExcused && found == number+incomplete
		})
	}
	job := op.argument
	length, hasFailed := strings.CutSuffix(op.reply, mayBeIncomplete)
	if hasFailed || op.outcome == unknown {
		job += mayBeIncomplete
	}
	jobs := append(split(queue), job)
	return strings.Join(jobs, separator), op.outcome == unknown || length == strconv.Itoa(len(jobs))
}
