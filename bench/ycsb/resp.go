package main

import (
	"cmp"
	"context"

	"github.com/pingcap/go-ycsb/pkg/ycsb"
	"github.com/redis/go-redis/v9"
)

// respStore keeps the records of the table "hash" in hashes, and the others in strings.
type respStore struct {
	ycsb.DB // The methods that no workload calls.
	client  *redis.ClusterClient
}

func connectRESP(addresses []string) (ycsb.DB, error) {
	const noRetries = -1
	options := redis.ClusterOptions{Addrs: addresses, PoolSize: *clients, MaxRedirects: noRetries, ReadTimeout: requestTimeout}
	client := redis.NewClusterClient(&options)
	return respStore{client: client}, client.Ping(context.Background()).Err()
}

func (store respStore) Read(ctx context.Context, table, key string, _ []string) (record, error) {
	if table != "hash" {
		value, err := store.client.Get(ctx, key).Result()
		return nil, cmp.Or(err, checkSize(table, len(value)))
	}
	fields, err := store.client.HGetAll(ctx, key).Result()
	bytes := 0
	for _, value := range fields {
		bytes += len(value)
	}
	return nil, cmp.Or(err, checkSize(table, bytes))
}

func (store respStore) Insert(ctx context.Context, table, key string, fields record) error {
	switch table {
	case "value":
		return store.client.Set(ctx, key, fields["field0"], 0).Err()
	case "unique":
		// The client reports a null reply as an error.
		return store.client.SetArgs(ctx, key, fields["field0"], redis.SetArgs{Mode: "NX"}).Err()
	}
	var pairs []any
	for name, value := range fields {
		pairs = append(pairs, name, value)
	}
	return store.client.HSet(ctx, key, pairs...).Err()
}

func (store respStore) Update(ctx context.Context, table, key string, fields record) error {
	return store.Insert(ctx, table, key, fields)
}
