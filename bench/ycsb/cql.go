package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
	"github.com/pingcap/go-ycsb/pkg/ycsb"
)

// cqlStore keeps each record in a row, with a column for each field. The driver prepares the statements.
type cqlStore struct {
	ycsb.DB // The methods that no workload calls.
	session *gocql.Session
}

func connectCQL(addresses []string) (ycsb.DB, error) {
	cluster := gocql.NewCluster(addresses...)
	cluster.Port = int(netip.MustParseAddrPort(addresses[0]).Port())
	cluster.Consistency, cluster.SerialConsistency = gocql.Quorum, gocql.Serial
	cluster.Timeout, cluster.ConnectTimeout = requestTimeout, requestTimeout
	// On one connection to each node, more requests share a system call.
	cluster.ProtoVersion, cluster.NumConns = 4, 1
	if *workloadName == "load" {
		if err := resetTables(*cluster); err != nil {
			return nil, err
		}
	}
	cluster.Keyspace = "ycsb"
	cluster.PoolConfig.HostSelectionPolicy = gocql.TokenAwareHostPolicy(gocql.RoundRobinHostPolicy())
	session, err := cluster.CreateSession()
	return cqlStore{session: session}, err
}

// resetTables creates the tables, and empties the selected one and "unique", which is never loaded.
func resetTables(cluster gocql.ClusterConfig) error {
	// Schema changes on different nodes could conflict.
	cluster.HostFilter = gocql.WhiteListHostFilter(cluster.Hosts[0])
	session, err := cluster.CreateSession()
	if err != nil {
		return err
	}
	defer session.Close()
	err = session.Query("CREATE KEYSPACE IF NOT EXISTS ycsb WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3}").Exec()
	for table, shape := range tables {
		columns := "id text PRIMARY KEY"
		for field := range shape.fields {
			columns += fmt.Sprintf(", field%d blob", field)
		}
		const create = "CREATE TABLE IF NOT EXISTS ycsb.%s (%s) WITH compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': 4}"
		err = cmp.Or(err, session.Query(fmt.Sprintf(create, table, columns)).Exec())
	}
	err = cmp.Or(err, session.AwaitSchemaAgreement(context.Background()))
	return cmp.Or(err, session.Query("TRUNCATE ycsb."+*tableName).Exec(), session.Query("TRUNCATE ycsb.unique").Exec())
}

func (store cqlStore) Read(_ context.Context, table, key string, _ []string) (record, error) {
	// The nil skips the key.
	values, targets := make([][]byte, tables[table].fields), []any{nil}
	for index := range values {
		targets = append(targets, &values[index])
	}
	err := store.session.Query("SELECT * FROM "+table+" WHERE id = ?", key).Scan(targets...)
	bytes := 0
	for _, value := range values {
		bytes += len(value)
	}
	return nil, cmp.Or(err, checkSize(table, bytes))
}

func (store cqlStore) Insert(ctx context.Context, table, key string, fields record) error {
	if table != "unique" {
		return store.Update(ctx, table, key, fields)
	}
	insert := store.session.Query("INSERT INTO unique (id, field0) VALUES (?, ?) IF NOT EXISTS", key, fields["field0"])
	if isNew, err := insert.MapScanCAS(map[string]any{}); !isNew {
		return cmp.Or(err, errors.New("the key of an insert exists"))
	}
	return nil
}

// Update also creates the row.
func (store cqlStore) Update(_ context.Context, table, key string, fields record) error {
	names := slices.Sorted(maps.Keys(fields))
	var values []any
	for _, name := range names {
		values = append(values, fields[name])
	}
	return store.session.Query("UPDATE "+table+" SET "+strings.Join(names, " = ?, ")+" = ? WHERE id = ?", append(values, key)...).Exec()
}
