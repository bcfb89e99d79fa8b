# The settings that all nodes share. src/systems/cassandra.rs appends the others.
cluster_name: ycsb
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
auto_bootstrap: false
auto_snapshot: false

# On loopback, these would only cost CPU time.
dynamic_snitch: false
internode_compression: none

# A JVM that is still compiling must not count as failed.
phi_convict_threshold: 12
read_request_timeout: 20s
write_request_timeout: 20s
cas_contention_timeout: 20s

# Cassandra 5.0 recommends these for new clusters.
storage_compatibility_mode: NONE
commitlog_disk_access_mode: auto
memtable:
  configurations:
    default:
      class_name: TrieMemtable
memtable_allocation_type: offheap_objects
memtable_offheap_space: 1GiB
sstable:
  selected_format: bti
key_cache_size: 0MiB
column_index_size: 4KiB
trickle_fsync: true
default_compaction:
  class_name: UnifiedCompactionStrategy
  parameters:
    scaling_parameters: T4
paxos_variant: v2
paxos_state_purging: repaired
crypto_provider:
  - class_name: org.apache.cassandra.security.DefaultCryptoProvider
    parameters:
      - fail_on_missing_provider: "false"
