// The node's JSON responses. ring_page.rs, walk.rs, top.rs and the doctor describe the fields. Members are referred to by their position in `members`.

interface Ring {
  node: string;
  epoch: number;
  partitions: number;
  quorums: [n: number, r: number, w: number];
  sloppy: boolean;
  members: Member[];
  owners: number[];
  moving: number[];
  without_quorum: number[];
  flows: { from: number; to: number; partitions: number }[];
  rebalance: { target_epoch: number; copies: number; copies_left: number } | null;
  latency_bounds_micros: number[];
}

interface Member {
  name: string;
  address: string;
  host: string | null;
  zone: string | null;
  state: "joining" | "serving" | "leaving";
  down: boolean;
  symptoms: Record<string, string>;
  owned: number;
  held: number;
  figures: Figures | null;
}

interface Figures {
  keys: number;
  bytes: number;
  moved_bytes: number;
  disk_free: number;
  disk_total: number;
  requests: number | null;
  latency_buckets: number[];
}

interface Walk {
  epoch: number;
  slot: number | null;
  partition: number;
  steps: Step[];
  replicas: number[];
  incoming: number[];
  outgoing: number[];
  fallbacks: number[];
}

interface Step {
  partition: number;
  member: number;
  outcome: "replica" | "same-node" | "same-host" | "same-zone" | "list-complete";
}

interface BusiestKeys {
  reporting: number;
  members: number;
  requests: number;
  keys: { key: string; database: number; reads: number; writes: number; bytes: number; node: string | null }[];
  expensive?: ExpensiveRequests[];
}

interface ExpensiveRequests {
  command: string;
  client: string;
  key: string | null;
  database: number;
  count: number;
  mean_bytes: number;
  mean_micros: number;
  slots: number;
}

interface Diagnosis {
  findings: string[];
  summary: string;
  nodes: string[];
  round_trips: (Link | null)[][];
}

interface Link {
  mean_micros: number;
  p99_micros: number;
  is_marked: boolean;
}
