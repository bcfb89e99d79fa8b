// The client of `annulus-bench ycsb`. It runs one of go-ycsb's core workloads against the given addresses, and prints the result as JSON.
// Any failed request is fatal.
//
// It has its own bindings, because those of go-ycsb do not route CQL by key, and accept a missing record.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/magiconair/properties"
	"github.com/pingcap/go-ycsb/pkg/measurement"
	_ "github.com/pingcap/go-ycsb/pkg/workload"
	"github.com/pingcap/go-ycsb/pkg/ycsb"
)

const requestTimeout = 30 * time.Second

type record = map[string][]byte

// The shape of each table's records. An insert into "unique" succeeds only if its key is new.
var tables = map[string]struct{ fields, fieldBytes int }{"value": {1, 1000}, "hash": {10, 100}, "unique": {1, 100}}

// The workloads "load" and "insert" write the initial records and further ones.
var workloads = map[string]struct{ reads, updates, readModifyWrites float64 }{
	"load": {}, "insert": {}, "A": {0.5, 0.5, 0}, "B": {0.95, 0.05, 0}, "C": {1, 0, 0}, "F": {0.5, 0, 0.5},
}

var protocols = map[string]func(addresses []string) (ycsb.DB, error){"resp": connectRESP, "cql": connectCQL}

var (
	protocolName = flag.String("protocol", "resp", "resp or cql")
	tableName    = flag.String("table", "value", "value, hash or unique")
	workloadName = flag.String("workload", "load", "load, insert, A, B, C or F")
	clients      = flag.Int("clients", 1, "number of concurrent requests")
	records      = flag.Int64("records", 1000, "number of initial records")
	duration     = flag.Duration("duration", time.Second, "time to measure, except for load")
)

func main() {
	flag.Parse()
	// Leave the CPU to the servers.
	debug.SetGCPercent(800)
	// go-ycsb prints progress, and keeps histograms except during a warm-up.
	output := json.NewEncoder(os.Stdout)
	os.Stdout = os.Stderr
	measurement.InitMeasure(properties.NewProperties())
	measurement.EnableWarmUp(true)

	db, err := choose(protocols, *protocolName)(flag.Args())
	check(err)
	workload, err := ycsb.GetWorkloadCreator("core").Create(settings())
	check(err)
	var loaded atomic.Int64
	proceed := func() bool { return loaded.Add(1) <= *records }
	if *workloadName != "load" {
		// Open the connections and prepare the statements.
		run(workload, db, during(*duration/6))
		proceed = during(*duration)
	}
	started := time.Now()
	latencies := run(workload, db, proceed)
	rate := float64(len(latencies)) / time.Since(started).Seconds()
	slices.Sort(latencies)
	check(output.Encode(map[string]float64{"rate": rate, "p99_ms": latencies[len(latencies)*99/100].Seconds() * 1000}))
}

func settings() *properties.Properties {
	shape, mix, prefix := choose(tables, *tableName), choose(workloads, *workloadName), *tableName
	if *workloadName == "insert" {
		prefix += fmt.Sprint(time.Now().UnixMilli())
	}
	settings := properties.NewProperties()
	for name, value := range map[string]any{
		"table": *tableName, "keyprefix": prefix + ":", "fieldcount": shape.fields, "fieldlength": shape.fieldBytes,
		"readproportion": mix.reads, "updateproportion": mix.updates, "readmodifywriteproportion": mix.readModifyWrites,
		// The Zipfian generator can return its upper bound.
		"requestdistribution": "zipfian", "recordcount": *records - 1,
	} {
		check(settings.SetValue(name, value))
	}
	return settings
}

// run has each client execute operations while proceed returns true, and returns their latencies.
func run(workload ycsb.Workload, db ycsb.DB, proceed func() bool) []time.Duration {
	operation := workload.DoTransaction
	if *workloadName == "load" || *workloadName == "insert" {
		operation = workload.DoInsert
	}
	latencies := make([][]time.Duration, *clients)
	var group sync.WaitGroup
	for client := range *clients {
		ctx := workload.InitThread(context.Background(), client, *clients)
		group.Go(func() {
			for proceed() {
				sent := time.Now()
				check(operation(ctx, db))
				latencies[client] = append(latencies[client], time.Since(sent))
			}
		})
	}
	group.Wait()
	return slices.Concat(latencies...)
}

func during(period time.Duration) func() bool {
	end := time.Now().Add(period)
	return func() bool { return time.Now().Before(end) }
}

// checkSize fails unless a read has returned a whole record.
func checkSize(table string, bytes int) error {
	if shape := tables[table]; bytes != shape.fields*shape.fieldBytes {
		return fmt.Errorf("read a record of %d bytes from %s", bytes, table)
	}
	return nil
}

func choose[T any](choices map[string]T, name string) T {
	choice, found := choices[name]
	if !found {
		log.Fatalf("unknown name %q; see -help", name)
	}
	return choice
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
