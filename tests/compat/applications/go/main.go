// Tests popular Go libraries that use Redis against the Annulus node at REDIS_URL. Each test follows the library's quick start.
// Prints one line for each test, and exits with status 1 if any fails. Arguments select tests by name; without any, all tests run.
package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"time"

	"github.com/alexedwards/scs/goredisstore"
	"github.com/alexedwards/scs/redisstore"
	"github.com/alexedwards/scs/v2"
	"github.com/bsm/redislock"
	"github.com/go-redis/cache/v9"
	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/gomodule/redigo/redis"
	"github.com/hibiken/asynq"
	goredis9 "github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
	"github.com/throttled/throttled/v2"
	throttledstore "github.com/throttled/throttled/v2/store/goredisstore.v9"
	"github.com/ulule/limiter/v3"
	limiterredis "github.com/ulule/limiter/v3/drivers/store/redis"
)

var (
	ctx     = context.Background()
	url     = os.Getenv("REDIS_URL")
	options = must(goredis9.ParseURL(url))
	client  = goredis9.NewClient(options)
	// runID is part of the key names, so that runs do not affect each other.
	runID = fmt.Sprint(time.Now().UnixNano())
)

// noExpiry is the TTL with which go-redis sets a key that never expires.
const noExpiry = 0

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// expect returns an error that shows the details, unless the condition holds.
func expect(condition bool, details ...any) error {
	if condition {
		return nil
	}
	return fmt.Errorf("unexpected: %v", details)
}

var tests = []struct {
	name string
	run  func() error
}{
	{"goRedisTx", func() error {
		var counter *goredis9.IntCmd
		_, err := client.TxPipelined(ctx, func(pipe goredis9.Pipeliner) error {
			counter = pipe.Incr(ctx, "go:tx:"+runID)
			pipe.Expire(ctx, "go:tx:"+runID, time.Hour)
			pipe.Set(ctx, "go:other", 1, noExpiry)
			return nil
		})
		return errors.Join(err, expect(counter.Val() == 1, counter))
	}},
	{"goRedisWatch", func() error {
		key := "go:watch:" + runID
		client.Set(ctx, key, 1, noExpiry)
		double := func(tx *goredis9.Tx) error {
			value, err := tx.Get(ctx, key).Int()
			if err != nil {
				return err
			}
			_, err = tx.TxPipelined(ctx, func(pipe goredis9.Pipeliner) error {
				pipe.Set(ctx, key, value*2, noExpiry)
				return nil
			})
			return err
		}
		// Four clients each double the value once, and retry on conflicts.
		done := make(chan error)
		for range 4 {
			go func() {
				for {
					if err := client.Watch(ctx, double, key); !errors.Is(err, goredis9.TxFailedErr) {
						done <- err
						return
					}
				}
			}()
		}
		err := errors.Join(<-done, <-done, <-done, <-done)
		value, _ := client.Get(ctx, key).Int()
		return errors.Join(err, expect(value == 16, value))
	}},
	{"goRedisPubSub", func() error {
		subscription := client.Subscribe(ctx, "go:channel")
		defer subscription.Close()
		if _, err := subscription.Receive(ctx); err != nil {
			return err
		}
		client.Publish(ctx, "go:channel", "hello")
		select {
		case message := <-subscription.Channel():
			return expect(message.Payload == "hello", message)
		case <-time.After(5 * time.Second):
			return errors.New("no message")
		}
	}},
	{"redsync", func() error {
		locks := redsync.New(goredis.NewPool(client))
		first := locks.NewMutex("go:redsync:" + runID)
		second := locks.NewMutex("go:redsync:"+runID, redsync.WithTries(1))
		if err := first.Lock(); err != nil {
			return err
		}
		if second.Lock() == nil {
			return errors.New("locked twice")
		}
		extended, extendErr := first.Extend()
		released, unlockErr := first.Unlock()
		return errors.Join(extendErr, unlockErr, expect(extended && released), second.Lock())
	}},
	{"redislock", func() error {
		locker := redislock.New(client)
		lock, err := locker.Obtain(ctx, "go:redislock:"+runID, 2*time.Second, nil)
		if err != nil {
			return err
		}
		_, secondErr := locker.Obtain(ctx, "go:redislock:"+runID, time.Second, nil)
		ttl, err := lock.TTL(ctx)
		return errors.Join(err, expect(errors.Is(secondErr, redislock.ErrNotObtained) && ttl > time.Second, secondErr, ttl),
			lock.Refresh(ctx, time.Second, nil), lock.Release(ctx))
	}},
	{"rueidis", func() error {
		clientOption := rueidis.ClientOption{InitAddress: []string{options.Addr}, Password: options.Password}
		// This client caches what it reads. The server must invalidate the cached value when another client changes the key.
		cachingClient, err := rueidis.NewClient(clientOption)
		if err != nil {
			return err
		}
		defer cachingClient.Close()
		key := "go:rueidis:" + runID
		for _, value := range []string{"1", "2"} {
			client.Set(ctx, key, value, noExpiry)
			// Wait for the invalidation. Then read twice, so that the second read can come from the cache.
			time.Sleep(1500 * time.Millisecond)
			for range 2 {
				got, err := cachingClient.DoCache(ctx, cachingClient.B().Get().Key(key).Cache(), time.Minute).ToString()
				if err != nil || got != value {
					return fmt.Errorf("got %s, %w; wanted %s", got, err, value)
				}
			}
		}
		locks, err := rueidislock.NewLocker(rueidislock.LockerOption{ClientOption: clientOption, KeyMajority: 1})
		if err != nil {
			return err
		}
		defer locks.Close()
		_, release, err := locks.WithContext(ctx, key)
		if err != nil {
			return err
		}
		if _, _, err := locks.TryWithContext(ctx, key); err == nil {
			return errors.New("locked twice")
		}
		time.AfterFunc(300*time.Millisecond, release)
		_, release, err = locks.WithContext(ctx, key)
		if err == nil {
			release()
		}
		return err
	}},
	{"throttled", func() error {
		store, err := throttledstore.NewCtx(client, "go:throttled")
		if err != nil {
			return err
		}
		limits, err := throttled.NewGCRARateLimiterCtx(store, throttled.RateQuota{MaxRate: throttled.PerMin(1), MaxBurst: 2})
		if err != nil {
			return err
		}
		allowed := 0
		for range 5 {
			limited, _, err := limits.RateLimitCtx(ctx, runID, 1)
			if err != nil {
				return err
			}
			if !limited {
				allowed++
			}
		}
		// The quota allows one request plus a burst of two.
		return expect(allowed == 3, allowed)
	}},
	{"redisRate", func() error {
		allowed := 0
		for range 9 {
			result, err := redis_rate.NewLimiter(client).Allow(ctx, "go:"+runID, redis_rate.PerMinute(5))
			if err != nil {
				return err
			}
			allowed += result.Allowed
		}
		return expect(allowed == 5, allowed)
	}},
	{"ululeLimiter", func() error {
		store, err := limiterredis.NewStoreWithOptions(client, limiter.StoreOptions{Prefix: "go:ulule"})
		if err != nil {
			return err
		}
		limits := limiter.New(store, limiter.Rate{Period: time.Minute, Limit: 5})
		allowed := 0
		for range 8 {
			state, err := limits.Get(ctx, runID)
			if err != nil {
				return err
			}
			if !state.Reached {
				allowed++
			}
		}
		return expect(allowed == 5, allowed)
	}},
	{"scsRedigo", func() error {
		pool := &redis.Pool{Dial: func() (redis.Conn, error) { return redis.DialURL(url) }}
		return checkSessionStore(redisstore.New(pool))
	}},
	{"scsGoRedis", func() error { return checkSessionStore(goredisstore.New(client)) }},
	{"goRedisCache", func() error {
		values := cache.New(&cache.Options{Redis: client, LocalCache: cache.NewTinyLFU(10, time.Minute)})
		var got string
		err := values.Once(&cache.Item{Ctx: ctx, Key: "go:cache:" + runID, Value: &got, TTL: time.Minute,
			Do: func(*cache.Item) (any, error) { return "value", nil }})
		return errors.Join(err, expect(got == "value", got), values.Delete(ctx, "go:cache:"+runID))
	}},
	{"asynq", func() error {
		options := asynq.RedisClientOpt{Addr: options.Addr, Password: options.Password}
		done := make(chan string, 1)
		server := asynq.NewServer(options, asynq.Config{Concurrency: 1, Queues: map[string]int{"q" + runID: 1}, LogLevel: asynq.FatalLevel})
		err := server.Start(asynq.HandlerFunc(func(_ context.Context, task *asynq.Task) error {
			done <- string(task.Payload())
			return nil
		}))
		if err != nil {
			return err
		}
		defer server.Shutdown()
		if _, err := asynq.NewClient(options).Enqueue(asynq.NewTask("t", []byte("x")), asynq.Queue("q"+runID)); err != nil {
			return err
		}
		select {
		case payload := <-done:
			return expect(payload == "x", payload)
		case <-time.After(8 * time.Second):
			return errors.New("no task")
		}
	}},
}

// checkSessionStore counts a browser's visits in an HTTP session of the scs library, and checks that the count persists.
func checkSessionStore(store scs.Store) error {
	manager := scs.New()
	manager.Store = store
	handler := manager.LoadAndSave(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		visits := manager.GetInt(request.Context(), "visits") + 1
		manager.Put(request.Context(), "visits", visits)
		fmt.Fprint(response, visits)
	}))
	first := httptest.NewRecorder()
	handler.ServeHTTP(first, httptest.NewRequest("GET", "/", nil))
	secondRequest := httptest.NewRequest("GET", "/", nil)
	for _, cookie := range first.Result().Cookies() {
		secondRequest.AddCookie(cookie)
	}
	second := httptest.NewRecorder()
	handler.ServeHTTP(second, secondRequest)
	return expect(first.Body.String() == "1" && second.Body.String() == "2", first.Body, second.Body)
}

func main() {
	passed, failed := 0, []string{}
	for _, test := range tests {
		if len(os.Args) > 1 && !slices.Contains(os.Args[1:], test.name) {
			continue
		}
		done := make(chan error, 1)
		go func() { done <- test.run() }()
		var err error
		select {
		case err = <-done:
		case <-time.After(20 * time.Second):
			err = errors.New("took too long")
		}
		if err != nil {
			failed = append(failed, test.name)
			fmt.Printf("FAILED  %s: %v\n", test.name, err)
			continue
		}
		passed++
		fmt.Printf("ok      %s\n", test.name)
	}
	fmt.Printf("%d passed, %d failed: %v\n", passed, len(failed), failed)
	if len(failed) > 0 {
		os.Exit(1)
	}
}
