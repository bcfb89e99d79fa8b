// Tests the standalone and cluster clients of go-redis against Annulus, also while the ring is resized and nodes are killed.
//
// run.sh provides each disruption as a shell command in an environment variable: ANNULUS_RESIZE scales the ring out and in,
// ANNULUS_KILL kills a node, and ANNULUS_TROUBLE kills nodes while it scales.
package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

var ctx = context.Background()

const noExpiry = 0

// must(got, err)(want) panics unless err is nil and got equals want.
func must[T comparable](got T, err error) func(T) {
	return func(want T) {
		if err != nil || got != want {
			panic(fmt.Sprintf("got %v, %v; want %v", got, err, want))
		}
	}
}

// checkCommands tests common commands, a pipeline and concurrent increments, on keys that are prefixed with name.
func checkCommands(name string, client redis.UniversalClient) {
	key := func(suffix string) string { return name + ":" + suffix }
	for _, suffix := range []string{"a", "n", "s", "h", "l"} {
		client.Del(ctx, key(suffix))
	}
	must(client.Set(ctx, key("a"), "x", time.Minute).Result())("OK")
	must(client.Get(ctx, key("a")).Result())("x")
	must(client.SetNX(ctx, key("l"), "1", noExpiry).Result())(true)
	must(client.SetNX(ctx, key("l"), "2", noExpiry).Result())(false)
	must(client.IncrBy(ctx, key("n"), 5).Result())(5)
	must(client.Decr(ctx, key("n")).Result())(4)
	must(client.SAdd(ctx, key("s"), "a", "b").Result())(2)
	must(client.SIsMember(ctx, key("s"), "a").Result())(true)
	must(client.SCard(ctx, key("s")).Result())(2)
	must(client.HSet(ctx, key("h"), "f", "1", "g", "2").Result())(2)
	must(client.HIncrBy(ctx, key("h"), "f", 2).Result())(3)
	must(client.HDel(ctx, key("h"), "g").Result())(1)
	must(client.HGet(ctx, key("h"), "f").Result())("3")
	must(len(client.HGetAll(ctx, key("h")).Val()), nil)(1)
	must(client.Expire(ctx, key("h"), time.Minute).Result())(true)
	must(client.Persist(ctx, key("h")).Result())(true)
	if err := client.Incr(ctx, key("s")).Err(); err == nil || err.Error()[:9] != "WRONGTYPE" {
		panic(fmt.Sprint("no WRONGTYPE: ", err))
	}
	if err := client.Get(ctx, key("nothing")).Err(); err != redis.Nil {
		panic(fmt.Sprint("no nil: ", err))
	}
	replies, err := client.Pipelined(ctx, func(pipe redis.Pipeliner) error {
		for i := range 300 {
			pipe.Set(ctx, key(fmt.Sprint("p", i)), i, noExpiry)
			pipe.Get(ctx, key(fmt.Sprint("p", i)))
		}
		return nil
	})
	if err != nil {
		panic(err)
	}
	for i := range 300 {
		must(replies[2*i+1].(*redis.StringCmd).Result())(fmt.Sprint(i))
	}
	client.Del(ctx, key("total"))
	var workers sync.WaitGroup
	for range 8 {
		workers.Go(func() {
			for range 100 {
				if err := client.Incr(ctx, key("total")).Err(); err != nil {
					panic(err)
				}
			}
		})
	}
	workers.Wait()
	must(client.Get(ctx, key("total")).Int())(800)
	fmt.Println("go-redis:", name)
}

// writeDuring writes numbered keys while the command in ANNULUS_<disruption> runs, and for at least six seconds. It then checks that
// every acknowledged write can be read.
func writeDuring(name, disruption string, client redis.UniversalClient) {
	key := func(number int) string { return fmt.Sprint(name, ":", disruption, ":", number) }
	var written []int
	failed, longestPause := 0, time.Duration(0)
	script := exec.Command("sh", "-c", os.Getenv("ANNULUS_"+disruption))
	script.Stdout, script.Stderr = os.Stdout, os.Stderr
	done := make(chan error, 1)
	go func() { done <- script.Run() }()
	started, lastWrite, running := time.Now(), time.Now(), true
	for number := 1; running || time.Since(started) < 6*time.Second; number++ {
		select {
		case err := <-done:
			if err != nil {
				panic(fmt.Sprint("the script ", disruption, " failed: ", err))
			}
			running = false
		default:
		}
		if err := client.Set(ctx, key(number), number, noExpiry).Err(); err == nil {
			written = append(written, number)
			longestPause, lastWrite = max(longestPause, time.Since(lastWrite)), time.Now()
		} else {
			failed++
			fmt.Printf("go-redis %s: %v\n", name, err)
			time.Sleep(50 * time.Millisecond)
		}
	}
	for _, number := range written {
		for attempt := 0; ; attempt++ {
			got, err := client.Get(ctx, key(number)).Int()
			if err == nil && got == number {
				break
			}
			if err == redis.Nil || err == nil || attempt > 100 {
				panic(fmt.Sprint(number, " is ", got, ", ", err))
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	fmt.Printf("go-redis %s, %s: %d written, %d failed, longest pause %.1fs\n", name, disruption, len(written), failed, longestPause.Seconds())
	if len(written) < 60 || (disruption == "RESIZE" && failed > 0) {
		panic("too few writes succeeded, or writes failed although no node was killed")
	}
}

func main() {
	url := os.Getenv("REDIS_URL")
	options, err := redis.ParseURL(url)
	if err != nil {
		panic(err)
	}
	for _, protocol := range []int{2, 3} {
		options.Protocol = protocol
		checkCommands(fmt.Sprint("plain", protocol), redis.NewClient(options))
	}
	clusterOptions, err := redis.ParseClusterURL(url)
	if err != nil {
		panic(err)
	}
	clusterOptions.RouteRandomly = true
	cluster := redis.NewClusterClient(clusterOptions)
	checkCommands("cluster", cluster)
	writeDuring("cluster", "RESIZE", cluster)
	writeDuring("cluster", "TROUBLE", cluster)
	options.MaxRetries = 10
	writeDuring("plain", "KILL", redis.NewClient(options))
}
