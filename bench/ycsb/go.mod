module annulus.dev/bench/ycsb

go 1.27

require (
	github.com/apache/cassandra-gocql-driver/v2 v2.2.0
	github.com/magiconair/properties v1.19.0
	github.com/pingcap/go-ycsb v1.0.3
	github.com/redis/go-redis/v9 v9.24.1
)

require (
	github.com/HdrHistogram/hdrhistogram-go v1.4.0 // indirect
	github.com/cespare/xxhash/v2 v2.3.0 // indirect
	github.com/clipperhouse/uax29/v2 v2.7.1 // indirect
	github.com/mattn/go-colorable v0.1.17 // indirect
	github.com/mattn/go-isatty v0.0.24 // indirect
	github.com/mattn/go-runewidth v0.0.35 // indirect
	github.com/olekukonko/tablewriter v0.0.5 // indirect; go-ycsb does not compile with v1
	github.com/pingcap/errors v0.11.5-0.20250523034308-74f78ae071ee // indirect
	go.uber.org/atomic v1.12.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
	gopkg.in/inf.v0 v0.9.1 // indirect
)
